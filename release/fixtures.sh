#!/usr/bin/env bash
# Runs a released binary, and saves what it stores in tests/formats/testdata/NAME. The tests read every such directory.
#
#   release/fixtures.sh NAME QUORATE [PART...]     QUORATE is the binary; the parts are journals, data and kubernetes
#
# Needs unshare, ip, jq and openssl, and kube-apiserver and kubectl in QUORATE_KUBE_BIN_DIR or PATH.
# All keys and passwords in the fixtures are generated for this run, and protect nothing.
set -euo pipefail
[ $# -ge 2 ] || { echo 'usage: release/fixtures.sh NAME QUORATE [PART...]' >&2; exit 2; }

# In its own namespaces, all ports are free, the host name is neutral, and no process outlives the script.
[ $$ = 1 ] || exec unshare --map-root-user --net --uts --pid --fork --kill-child --mount-proc "$0" "$@"
ip link set lo up
hostname fixtures

target=$(realpath "$(dirname "$0")/../tests/formats/testdata")/$1
work=$(mktemp -d /tmp/quorate-fixtures.XXXXXX)
out=$work/out
mkdir "$work/bin" "$out"
cp "$2" "$work/bin/quorate"
PATH=$work/bin:${QUORATE_KUBE_BIN_DIR:+$(realpath "$QUORATE_KUBE_BIN_DIR"):}$PATH
shift 2
[ $# -gt 0 ] || set -- journals data kubernetes
trap 'echo "failed: the logs are in $work" >&2' EXIT

wait_for() {
  local deadline=$((SECONDS + 300))
  until "$@" > "$work/attempt.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; exit 1; }
    sleep 0.05
  done
}

object() { printf 'apiVersion: quorate.dev/v1alpha1\nkind: %s\nmetadata: {name: %s}\nspec: {%s}\n---\n' "$@"; }
holds() { jq -en "input | $1" "${@:2}"; }
status() { quorate status --dir local -o json | jq -en "input | .[0].status | $1" -r; }
settle() { wait_for status ".phase == \"Running\" and .replicas == $1 and .readyReplicas == $1"; }
start_operator() { quorate local up -f db.yaml --dir local --status-page-port 0 >> up.log 2>&1 & }
pack() { tar --sparse --sort=name --numeric-owner -c "${@:2}" | gzip -9n > "$out/$1.tar.gz"; }
etcdctl() (. local/db/client.env && [ -n "$ETCDCTL_ENDPOINTS" ] && quorate etcdctl --command-timeout 60s "$@")

# Saves the journal as journal-$1.json once it satisfies the jq condition $2.
capture() { wait_for copy_journal "$out/journal-$1.json" "$2"; }
copy_journal() { cp local/db/journal.json "$1" && holds "$2" "$1"; }

# Takes three members through an update, a replacement, a recovery, a rotation and a revocation.
journals() {
  local spec='updateStrategy: {minReadySeconds: 1}, recovery: {mode: Manual}'
  object EtcdCluster db "replicas: 3, $spec" > db.yaml
  start_operator
  settle 3
  etcdctl put key value

  spec+=', options: {logLevel: warn}'
  object EtcdCluster db "replicas: 3, $spec" > db.yaml
  capture update '.updates.settings.candidate.givenTo | length == 2'
  wait_for holds '.updates.settings.candidate == null' local/db/journal.json
  settle 3

  quorate replace db --member "$(status '.members[0].name')" --dir local &
  capture replacement '.replacements.current.new and (.members | length == 4)'
  wait $!
  settle 3

  quorate local down --dir local
  local members=(local/db/members/*)
  rm -r "${members[@]:1}"
  start_operator
  wait_for status .recovery.hash
  quorate recover db --approve "$(status .recovery.hash)" --dir local &
  capture recovery .recovery
  wait $!
  cp "${members[0]}"/recovered-*.json "$out/recovered.json"
  settle 3

  spec+=', tls: {client: {rotation: {caValidity: 175200h, caRenewBefore: 43801h}}}'
  object EtcdCluster db "replicas: 3, $spec" > db.yaml
  wait_for holds .isNextTrusted local/db/pki/clients.json
  capture rotation .clientCAChange
  pack pki -C local/db pki

  quorate revoke db --yes --dir local &
  capture revocation '.revocation.stage // "" | ascii_downcase == "replacing"'
  wait $!
  quorate local down --dir local
}

revision() { etcdctl get /app/a -w json | jq .header.revision; }
archived() { wait_for holds ".status.archive.windows[-1].lastRevision >= $(revision)" local/db/backups/sealed.json; }
stored() { find sealed -name "$1" | grep .; }
save_hash() { etcdctl endpoint hashkv -w json | jq '.[0].HashKV | {hash, revision: .header.revision}' > "$out/$1"; }

# Backs up one member, restores it in place, and kills it after further writes.
data() {
  local policy="clusterRef: {name: db}, schedule: '0 3 29 2 *'" key=0123456789abcdef0123456789abcdef
  {
    object EtcdCluster db 'replicas: 1, tls: {insecure: true}, auth: {enabled: true}, clients: [{name: app,
      password: {}, permissions: [{prefix: /app/}], limits: {storage: 1Ki, writesPerSecond: 100,
      readBytesPerSecond: 1Mi}}]'
    echo "{apiVersion: v1, kind: Secret, metadata: {name: seal}, stringData: {key: $key}}"
    echo ---
  } > db.yaml
  mkdir -p secrets/seal
  printf %s $key > secrets/seal/key
  start_operator
  settle 1
  wait_for etcdctl user get app
  etcdctl put /app/a first
  etcdctl put /app/deleted first
  save_hash hash-snapshot.json
  object EtcdBackup plain 'clusterRef: {name: db}, destination: {directory: {path: plain}}' >> db.yaml
  object EtcdBackup sealed "$policy, continuous: {interval: 1s},
    destination: {directory: {path: sealed}, encryptionSecretRef: {name: seal}}" >> db.yaml
  wait_for holds '.status.phase == "Completed"' local/db/backups/plain.json
  archived

  printf '\nput /app/a second\ndel /app/deleted\n\n\n' | etcdctl txn
  etcdctl put /app/leased second --lease "$(etcdctl lease grant 86400 | cut -d' ' -f2)"
  save_hash hash-replay.json
  local restored
  restored=$(revision)
  etcdctl put /app/a discarded
  archived
  quorate backup db --name second --dir local
  # An idle recorder would find the new snapshot only after minutes.
  etcdctl put /app/b discarded
  wait_for stored '*.proven'

  quorate restore db --in-place --at "$restored" --yes --dir local &
  capture restore .resolver.replacement
  wait $!
  settle 1
  archived
  etcdctl put /app/b after-the-restore
  archived
  save_hash hash-latest.json
  wait_for stored '*.branch'
  pack_data
}

pack_data() {
  # The stop commits the database. The write after it is only in the log.
  quorate local down --dir local
  pack stores plain sealed secrets
  start_operator
  local operator=$!
  wait_for etcdctl get /app/a
  etcdctl put /app/c only-in-the-log
  kill -KILL $operator "$(jq .pid local/db/members/*/pid)"
  wait $operator || true

  # A log file consists mostly of preallocated zeros.
  mkdir sparse
  cp -r --sparse=always local/db sparse
  pack local -C sparse --exclude=log --exclude=events.log --exclude='*.tmp' --exclude='retired/*/data' db
}

has_pods() { kubectl get pods -o json | holds '.items | length == 3'; }

# Runs the operator against an API server without nodes, where a cluster stays in its bootstrap.
kubernetes() {
  local token servers=()
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" > tokens.csv
  openssl genrsa -out accounts.key 2048
  quorate server --data-dir store --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 > store.log 2>&1 &
  servers+=($!)
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
    --endpoint-reconciler-type none --cert-dir . --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/16 \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key --disable-admission-plugins ServiceAccount > api.log 2>&1 &
  servers+=($!)

  export KUBECONFIG=$PWD/kubeconfig KUBECACHEDIR=$PWD/cache
  kubectl config set-cluster fixtures --server https://127.0.0.1:6443 --certificate-authority apiserver.crt
  kubectl config set-credentials admin --token "$token"
  kubectl config set-context fixtures --cluster fixtures --user admin --namespace default
  kubectl config use-context fixtures
  wait_for kubectl get namespace default
  quorate crds | kubectl create -f -
  kubectl get crds -o json | jq -c '[.items[].spec] | del(.. | .description? | strings)' > crds.json
  pack crds crds.json

  object EtcdCluster db 'replicas: 3, resources: {requests: {memory: 1Gi}}' > db.yaml
  wait_for kubectl apply --server-side -f db.yaml
  quorate operator --leader-elect=false --cluster-domain cluster.invalid > operator.log 2>&1 &
  servers+=($!)
  wait_for has_pods
  kubectl get etcdcluster db -o json > "$out/etcdcluster.json"
  kubectl get configmaps -l quorate.dev/cluster=db -o json | jq '.items[0]' > "$out/record.json"
  kubectl get persistentvolumeclaims -o json | jq '.items[0]' > "$out/claim.json"
  kill -KILL "${servers[@]}"
}

for part in "$@"; do
  mkdir "$work/$part"
  cd "$work/$part"
  "$part"
done

# The fixtures of a release are never replaced.
for file in "$out"/*; do
  [ ! -e "$target/${file##*/}" ] || { echo "$target/${file##*/} exists: choose another name" >&2; exit 1; }
done
install -D -m 644 -t "$target" "$out"/*
trap - EXIT
rm -rf "$work"
