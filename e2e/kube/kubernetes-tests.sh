#!/usr/bin/env bash
# Runs Kubernetes' own tests with SERVER in place of etcd. Exits with 0 only if tests have run, and all that count have passed.
#   kubernetes-tests.sh SERVER TOOLS [PART...]
# TOOLS is built by e2e/tools/build.sh TOOLS kubernetes-tests. Parts (default: all three):
#   storage      the tests of the API server's storage, with one member
#   conformance  three groups of the conformance tests, on a Kubernetes that stores its state in three members. They run on etcd at
#                the same time, and whatever passes there must pass on SERVER. Some are flaky on a busy machine, so each gets two attempts
#   kills        the same, while one member after the other is killed. A write to that member fails on either server, so each test gets four
# Environment: RESULTS is the directory of the logs (target/kubernetes-tests). FOCUS selects tests by a regular expression.
# The last two parts need root, and the packages that cluster.sh lists.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 2 ] || { sed -n '2,/^set /s/^# //p' "$0" >&2; exit 2; }
SERVER=$(readlink -e "$1") && tools=$(readlink -e "$2/kubernetes-tests") ||
  { echo "kubernetes-tests.sh: $1 or $2/kubernetes-tests is missing: run make kubernetes-tests" >&2; exit 2; }
shift 2
mkdir -p "${RESULTS:=target/kubernetes-tests}"
RESULTS=$(readlink -e "$RESULTS")
export SERVER BIN=$tools/bin KUBE_TEST_REPO_LIST=$RESULTS/registries.yaml
GROUPS_FOCUS='\[sig-(api-machinery|apps|auth)\].*\[Conformance\]'
# Its pods always pull their image, and there is no registry.
CANNOT_RUN='Projected PodCertificate .* establish an mTLS connection'
# If a kill hides that an object was created, their setup gives up in a goroutine. That ends the process, and loses the whole report.
CANNOT_RUN_WITH_KILLS='Servers with support for API chunking'
KILL_SECONDS=60

storage() {
  local package log status=0
  for package in storage/etcd3 storage/cacher registry/generic/registry; do
    log=$RESULTS/${package##*/}.log
    echo "$package: running, see $log"
    (cd "$tools/apiserver/pkg/$package" && "$BIN/${package##*/}.test" -test.v -test.timeout=15m -test.run="${FOCUS:-}") > "$log" 2>&1 ||
      status=1
    # A test logs its reason right before it is skipped.
    awk '/^=== (RUN|NAME|CONT)/ { test = $3; next }
      /^ +[a-z_0-9]+\.go:[0-9]+: / { reason[test] = $0; sub(/^ +[^ ]+ /, "", reason[test]) }
      $1 == "---" { count[$2]++; top[$2] += $3 !~ /\// }
      $2 == "SKIP:" { print "  skipped: " $3 ": " reason[$3] }
      $2 == "FAIL:" { print "  FAILED: " $3 }
      /^panic: / { print "  FAILED: " $0 }
      END { printf "  %d tests passed (%d with subtests), %d skipped, %d failed\n", top["PASS:"], count["PASS:"], count["SKIP:"], count["FAIL:"] }
    ' "$log"
  done
  grep -q '^--- PASS' "$RESULTS"/{etcd3,cacher,registry}.log || { echo "  FAILED: no test has passed"; return 1; }
  return $status
}

# --- images -----------------------------------------------------------------------------------------------------------

build_images() {
  local context=$RESULTS/images name
  mkdir -p "$context"
  cp "$(command -v busybox)" "$BIN"/{agnhost,sample-apiserver} "$context"
  printf '%s: localhost\n' promoterE2eRegistry privateRegistry gcRegistry gcEtcdRegistry > "$KUBE_TEST_REPO_LIST"
  for name in agnhost sample-apiserver busybox; do
    {
      printf 'FROM scratch\nCOPY busybox /bin/\n'
      echo 'RUN ["/bin/busybox", "sh", "-c", "busybox --install -s /bin && mkdir -pm 1777 /tmp /var/tmp"]'
      case $name in
        busybox) echo 'CMD ["sh"]' ;;
        sample-apiserver) printf 'COPY sample-apiserver /\nENTRYPOINT ["/sample-apiserver"]\n' ;;
        # The readiness probe of the StatefulSets fetches this file.
        agnhost) printf 'COPY agnhost /\nRUN touch /localhost.crt\nENTRYPOINT ["/agnhost"]\nCMD ["pause"]\n' ;;
      esac
    } > "$context/Dockerfile"
    buildah bud --isolation chroot -q -t "localhost/$name:tests" "$context" > /dev/null
    rm -f "$context/$name.tar"
    buildah push -q "localhost/$name:tests" "docker-archive:$context/$name.tar:localhost/$name:tests"
  done
}

# Gives our images the names and versions that the tests use.
load_images() {
  local image source socket
  "$here/cluster.sh" load "$RESULTS"/images/*.tar
  for image in $("$BIN/e2e.test" --list-images); do
    case $image in
      localhost/agnhost:* | localhost/sample-apiserver:* | localhost/busybox:*) source=${image%:*}:tests ;;
      # These tests need only a container that runs.
      localhost/pause:* | localhost/nginx:*) source=localhost/pause:1 ;;
      localhost/etcd:*) source=localhost/etcd:3.7.3 ;;
      *) continue ;;
    esac
    for socket in "$STATE"/n[0-9]*/containerd.sock; do
      ctr -a "$socket" -n k8s.io images tag --force "$source" "$image" > /dev/null
    done
  done
}

# --- one cluster ------------------------------------------------------------------------------------------------------

start_member() { # N, with $program
  "$here/cluster.sh" in 0 "$program" --name="m$1" --data-dir="$STATE/etcd/m$1" \
    --listen-client-urls="http://127.0.0.$1:2379" --advertise-client-urls="http://127.0.0.$1:2379" \
    --listen-peer-urls="http://127.0.0.$1:2380" --initial-advertise-peer-urls="http://127.0.0.$1:2380" \
    --initial-cluster=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380,m3=http://127.0.0.3:2380 >> "$STATE/log/m$1.log" 2>&1 &
  members[$1]=$!
}

stop_cluster() {
  # shellcheck disable=SC2046 # several processes
  kill $(jobs -p) 2> /dev/null || true
  wait
  "$here/cluster.sh" down
}

# Runs in a subshell. Writes the state, the number of attempts and the name of each test to RESULTS/NAME.tsv.
run_cluster() { # name program number has-kills
  local name=$1 program=$2 has_kills=$4 members=() kills=0 skip=$CANNOT_RUN n tests
  ((!has_kills)) || skip+="|$CANNOT_RUN_WITH_KILLS"
  local proxy=$RESULTS/$name-proxy
  export STATE=${TMPDIR:-/tmp}/quorate-tests-$3 PREFIX=qt$3 PODS=10.23$3 POLICIES=off NODE_GRACE=50s
  export ETCD_SERVERS=http://127.0.0.1:2379,http://127.0.0.2:2379,http://127.0.0.3:2379
  # The control plane has no kube-proxy, so it must reach webhooks by their endpoints. One test waits for a compaction.
  export APISERVER_FLAGS="--enable-aggregator-routing --etcd-compaction-interval=1m --requestheader-client-ca-file=$proxy.crt
    --proxy-client-cert-file=$proxy.crt --proxy-client-key-file=$proxy.key --requestheader-username-headers=X-Remote-User
    --requestheader-group-headers=X-Remote-Group --requestheader-extra-headers-prefix=X-Remote-Extra-"
  openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=proxy -keyout "$proxy.key" -out "$proxy.crt" 2> /dev/null

  stop_cluster
  trap stop_cluster EXIT
  rm -rf "$STATE/log" && mkdir "$STATE/log"
  "$here/cluster.sh" net
  for n in 1 2 3; do start_member $n; done
  "$here/cluster.sh" up 2
  load_images

  "$here/cluster.sh" in 0 "$BIN/ginkgo" --procs=8 --timeout=90m --no-color --silence-skips --flake-attempts=$((has_kills ? 4 : 2)) \
    --focus="${FOCUS:-$GROUPS_FOCUS}" --skip="$skip" --output-dir="$RESULTS" --json-report="$name.json" \
    "$BIN/e2e.test" -- --kubeconfig="$STATE/admin.kubeconfig" --kubectl-path="$BIN/kubectl" --provider=skeleton &
  tests=$! SECONDS=0
  while sleep 1 && kill -0 $tests 2> /dev/null; do
    ((has_kills && SECONDS >= (kills + 1) * KILL_SECONDS)) || continue
    n=$((kills++ % 3 + 1))
    kill -9 "${members[n]}"
    sleep 5
    start_member $n
  done

  "$here/cluster.sh" in 0 "$BIN/etcdctl" --endpoints="$ETCD_SERVERS" --command-timeout=30s endpoint health
  jq -r '.[].SpecReports[] | select(.LeafNodeType == "It" and .NumAttempts > 0)
    | [.State, .NumAttempts, (.ContainerHierarchyTexts + [.LeafNodeText] | join(" "))] | @tsv' "$RESULTS/$name.json" > "$RESULTS/$name.tsv"
  echo "$kills kills in $((SECONDS / 60)) minutes"
}

# --- comparison -------------------------------------------------------------------------------------------------------

passed() { awk -F'\t' '$1 == "passed" { print $3 }' "$RESULTS/$1.tsv" | sort; } # name

compare_with_etcd() { # part has-kills
  local ours=$1-server theirs=$1-etcd name missing
  echo "$1: running, see $RESULTS/$ours.log and $theirs.log"
  rm -f "$RESULTS/$1"-*.{json,tsv}
  (run_cluster "$ours" "$SERVER" 1 "$2") > "$RESULTS/$ours.log" 2>&1 &
  (run_cluster "$theirs" "$BIN/etcd" 2 "$2") > "$RESULTS/$theirs.log" 2>&1 &
  wait

  for name in "$ours" "$theirs"; do
    [ -s "$RESULTS/$name.tsv" ] || { echo "  $name has no result:"; tail "$RESULTS/$name.log"; return 1; }
    echo "  $name: $(passed "$name" | wc -l) of $(wc -l < "$RESULTS/$name.tsv") tests passed, $(grep 'kills in' "$RESULTS/$name.log")"
    awk -F'\t' '$1 != "passed" || $2 > 1 { print "    " $1 " in attempt " $2 ": " $3 }' "$RESULTS/$name.tsv"
  done
  missing=$(comm -23 <(passed "$theirs") <(passed "$ours"))
  [ -z "$missing" ] || { printf '  FAILED, but passed on etcd:\n%s\n' "$missing"; return 1; }
  # Otherwise the comparison is empty.
  [ -n "$(passed "$theirs")" ]
}

conformance() { build_images; compare_with_etcd conformance 0; }
kills() { build_images; compare_with_etcd kills 1; }

[ $# -gt 0 ] || set -- storage conformance kills
for part; do
  [[ $part =~ ^(storage|conformance|kills)$ ]] || { echo "kubernetes-tests.sh: unknown part $part: use storage, conformance or kills" >&2; exit 2; }
done
# `part || status=1` would turn `set -e` off within the part.
status=0
for part; do
  $part &
  wait $! || status=1
done
exit $status
