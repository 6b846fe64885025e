#!/usr/bin/env bash
# A real Kubernetes with several nodes on one Linux machine, in network namespaces without an uplink.
#   cluster.sh up [NODES]        start, by default 3 nodes; with 0 only the control plane, without images and containers
#   cluster.sh net               create only the network of the control plane, for an etcd that is started before `up`
#   cluster.sh down              stop everything, and delete all state but the logs and the images that `up` builds
#   cluster.sh ctl ARGS...       kubectl
#   cluster.sh in N CMD...       run CMD in the network of node N (0: the control plane)
#   cluster.sh load TAR...       import image archives into all nodes
#   cluster.sh cut N | join N    disconnect and reconnect the network of node N
#   cluster.sh kill N | start N  kill all processes of node N, and start it again
#   cluster.sh denied drop|refuse  what happens to the packets that a NetworkPolicy denies; at first they are refused
#   cluster.sh volumes COUNT     add COUNT volumes of the StorageClass `zonal` to each zone; all its nodes can use them
#   cluster.sh apiserver N HOSTS FLAGS...  run the Nth API server in the foreground, in the caller's network, with FLAGS for its
#                                etcd and the file HOSTS as /etc/hosts
#   cluster.sh machines COUNT    instead of `up`: start machines for kubeadm, without Kubernetes. machines.sh describes them
#   cluster.sh on N CMD...       run CMD on machine N
#   cluster.sh halt N | boot N   kill all processes of machine N, and start it again
# Members on odd nodes use the thread layout `dedicated`. The volumes of the StorageClass `limited` have an enforced size.
# Environment:
#   STATE            directory of all state (/tmp/quorate-kube)
#   BIN              directory of the programs, built by e2e/tools/build.sh DIR etcd kube in DIR/bin
#   POLICIES         on (default): kube-router enforces NetworkPolicies, except for the processes of node 1; or off
#   ZONES            the zone of each node, such as "1 1 2 3" (default: each node has its own)
#   FAMILY           4 (default), or 6 for only IPv6, without policies. `up` saves these three for later commands
#   PREFIX, PODS     the start of network namespace names and of pod addresses. A second cluster needs its own
#   NET, SERVICES    the start of node and Service addresses
#   ETCD_SERVER      binary of the etcd that is started (default: BIN/etcd). Secrets are encrypted in it
#   ETCD_SERVERS     URLs of an etcd to use instead of starting one; ETCD_TLS: directory of its ca.pem, cert.pem and key.pem
#   APISERVER        binary of the API server (default: BIN/kube-apiserver)
#   APISERVERS       number of API servers (1), on ports 6443, 6444, ...; controllers and nodes use the first one
#   APISERVER_FLAGS  further flags for them
# Needs root and Debian's containerd runc containernetworking-plugins buildah nftables iptables ipset busybox-static
# iproute2 gcc openssl jq e2fsprogs.
#
# Required in a container on a kernel with cgroup v1: failCgroupV1=false; restrict_oom_score_adj, without CAP_SYS_RESOURCE;
# nsenter, because `ip netns exec` hides /sys/fs/cgroup; a bridge, because there are no dummy devices; and a Node object before
# its kubelet starts, or the setup of CSINode fails and the node stays NotReady until a restart.
set -euo pipefail
from=$PWD
here=$(cd "$(dirname "$0")" && pwd)
STATE=$(mkdir -p "${STATE:-/tmp/quorate-kube}" && cd "${STATE:-/tmp/quorate-kube}" && pwd)
: "${BIN:?set BIN to the directory of kube-apiserver, built by e2e/tools/build.sh DIR etcd kube in DIR/bin}"
# shellcheck disable=SC1091 # written by `up`
[ ! -f "$STATE/settings" ] || . "$STATE/settings"
PREFIX=${PREFIX:-qe} FAMILY=${FAMILY:-4} ZONES=${ZONES:-}
case $FAMILY in
  4)
    NET=${NET:-10.91.0} PODS=${PODS:-10.245} SERVICES=${SERVICES:-10.97}
    HOSTS=$NET. BITS=24 ANY=0.0.0.0 API_HOST=$NET.1 POLICIES=${POLICIES:-on}
    POD_RANGE=$PODS.0.0/16 NODE_PODS=$PODS.N.0/24 SERVICE_RANGE=$SERVICES.0.0/16 SERVICE_HOSTS=$SERVICES.0.
    ROUTING=(net.ipv4.ip_forward=1)
    ;;
  6)
    NET=${NET:-fd00:91} PODS=${PODS:-fd00:245} SERVICES=${SERVICES:-fd00:97}
    HOSTS=$NET:: BITS=64 ANY=:: API_HOST=[$NET::1] POLICIES=${POLICIES:-off}
    POD_RANGE=$PODS::/32 NODE_PODS=$PODS:N::/64 SERVICE_RANGE=$SERVICES::/112 SERVICE_HOSTS=$SERVICES::
    # Addresses must be usable at once, and survive `cut`.
    ROUTING=(net.ipv6.conf.{all,default}.{disable_ipv6=0,forwarding=1,accept_dad=0,keep_addr_on_down=1})
    ;;
  *) echo "cluster.sh: FAMILY is $FAMILY: use 4 or 6" >&2; exit 2 ;;
esac
# With IPv6, this version of kube-router refers to ipsets that it has not created, and then enforces nothing.
[[ $POLICIES = off || $POLICIES$FAMILY = on4 ]] ||
  { echo "cluster.sh: POLICIES is $POLICIES: use off, or on with FAMILY=4" >&2; exit 2; }
API=${HOSTS}1 DNS=${SERVICE_HOSTS}10
BIN=$(cd "$BIN" && pwd)
APISERVER=${APISERVER:-$BIN/kube-apiserver}
cd "$STATE"

netns() { local name=$1; shift; nsenter --net="/var/run/netns/$PREFIX-$name" "$@"; }
cp_() { netns cp "$@"; }
kubectl() { cp_ "$BIN/kubectl" --kubeconfig="$STATE/admin.kubeconfig" "$@"; }
start() { local name=$1; shift; setsid nohup "$@" >> "log/$name.log" 2>&1 < /dev/null & echo $! > "pid/$name"; }
stop() { # name: with SIGTERM, and after 5 s with SIGKILL
  local file=pid/$1 pid
  [ -f "$file" ] || return 0
  pid=$(cat "$file")
  kill "$pid" 2> /dev/null || true
  for _ in $(seq 25); do kill -0 "$pid" 2> /dev/null || break; sleep 0.2; done
  kill -9 "$pid" 2> /dev/null || true
  rm -f "$file"
}
minor_version() { "$1" --version | cut -d. -f2; } # binary
nodes() { for dir in "$STATE"/n[0-9]*; do [ -d "$dir" ] && basename "$dir" | tr -d n; done; }
zone() { local zones; read -ra zones <<< "$ZONES"; echo "zone-${zones[$1 - 1]:-$1}"; } # N

# --- certificates -----------------------------------------------------------------------------------------------------

certificate() { # name subject extensions
  [ -f "pki/$1.crt" ] && return
  openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "pki/$1.key" -out "pki/$1.csr" -subj "$2" 2> /dev/null
  openssl x509 -req -in "pki/$1.csr" -CA pki/ca.crt -CAkey pki/ca.key -CAcreateserial -days 30 -out "pki/$1.crt" \
    -extfile <(echo "$3") 2> /dev/null
}
kubeconfig() { # file certificate
  cat > "$1" <<Y
apiVersion: v1
kind: Config
current-context: k
contexts: [{name: k, context: {cluster: k, user: u}}]
clusters: [{name: k, cluster: {server: "https://$API_HOST:6443", certificate-authority-data: $(base64 -w0 pki/ca.crt)}}]
users: [{name: u, user: {client-certificate-data: $(base64 -w0 "pki/$2.crt"), client-key-data: $(base64 -w0 "pki/$2.key")}}]
Y
}
authority() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout pki/ca.key -out pki/ca.crt -days 30 \
    -subj /CN=kube-ca 2> /dev/null
  openssl ecparam -name prime256v1 -genkey -noout -out pki/sa.key
  openssl ec -in pki/sa.key -pubout -out pki/sa.pub 2> /dev/null
  certificate apiserver /CN=kube-apiserver "subjectAltName=DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc,DNS:localhost,IP:127.0.0.1,IP:${SERVICE_HOSTS}1,IP:$API"
  certificate admin /O=system:masters/CN=admin extendedKeyUsage=clientAuth
  kubeconfig admin.kubeconfig admin
  local name
  for name in controller-manager scheduler proxy; do
    certificate $name /CN=system:kube-$name extendedKeyUsage=clientAuth
    kubeconfig $name.kubeconfig $name
  done
}

# --- images of the test environment ---------------------------------------------------------------------------------------

image() { # name tag dockerfile: built from the files in $d
  printf '%s\n' "$3" > "$d/Dockerfile"
  buildah bud --isolation chroot -q -t "localhost/$1:$2" -f "$d/Dockerfile" "$d" > /dev/null
  buildah push -q "localhost/$1:$2" "docker-archive:img/$1-$2.tar:localhost/$1:$2"
}
pause_image() { # in $d
  cat > "$d/pause.c" <<'C'
#include <signal.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>
static void end(int s) { (void)s; exit(0); }
static void reap(int s) { (void)s; while (waitpid(-1, 0, WNOHANG) > 0); }
int main(int argc, char **argv) {
  (void)argv;
  if (argc > 1) return 0; /* kubeadm's health check runs `pause -v` as a Job. */
  signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, reap);
  for (;;) pause();
}
C
  gcc -static -Os -o "$d/pause" "$d/pause.c"
  image pause 1 $'FROM scratch\nCOPY pause /pause\nENTRYPOINT ["/pause"]'
}
images() {
  # Rebuild them if this script or the programs are newer.
  [ img/done -nt "$here/cluster.sh" ] && [ img/done -nt "$BIN" ] && return
  rm -rf img
  mkdir img
  local d
  d=$(mktemp -d)
  pause_image
  cp "$(command -v busybox)" "$BIN"/{coredns,local-path-provisioner,etcd,etcdctl,etcdutl} "$d/"
  image busybox 1 $'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox","--install","-s","/bin"]\nCMD ["/bin/sh"]'
  image coredns 1 $'FROM scratch\nCOPY coredns /coredns\nENTRYPOINT ["/coredns"]'
  image local-path 1 $'FROM scratch\nCOPY local-path-provisioner /local-path-provisioner\nENTRYPOINT ["/local-path-provisioner"]'
  # Real etcd for `engine: etcd`, with the paths of its official image.
  image etcd 3.7.3 $'FROM scratch\nCOPY etcd etcdctl etcdutl /usr/local/bin/\nENV PATH=/usr/local/bin\nENTRYPOINT ["/usr/local/bin/etcd"]'
  if [ -x "$BIN/etcd-3.6" ]; then
    cp "$BIN/etcd-3.6" "$d/"
    image etcd 3.6.8 $'FROM scratch\nCOPY etcd-3.6 /usr/local/bin/etcd\nENV PATH=/usr/local/bin\nENTRYPOINT ["/usr/local/bin/etcd"]'
  fi
  # The intermediate versions of an adoption, with upstream's tags. The chart in bitnami/ needs a shell and etcdctl.
  if [ -x "$BIN/etcd-3.5" ]; then
    cp "$BIN/etcd-3.5" "$d/"
    image etcd v3.5.37 $'FROM localhost/busybox:1\nCOPY etcd-3.5 /bin/etcd\nCOPY etcdctl /bin/\nENV PATH=/bin'
    image etcd v3.6.8 'FROM localhost/etcd:3.6.8'
  fi
  if [ -x "$BIN/versitygw" ]; then
    cp "$BIN/versitygw" "$d/"
    image versitygw 1 $'FROM scratch\nCOPY versitygw /versitygw\nENTRYPOINT ["/versitygw"]'
  fi
  rm -rf "$d"
  touch img/done
}

# --- nodes ----------------------------------------------------------------------------------------------------------------

make_host() { # N: network, cgroups and container runtime of a node
  local n=$1 dir=$STATE/n$1 name=n$1 group
  mkdir -p "$dir"/{cni,containerd,state,kubelet,ipam,logs}
  ip netns add "$PREFIX-$name"
  # Without br_netfilter, the traffic between the pods of one node would bypass the rules of Services and policies.
  [ -d /proc/sys/net/bridge ] || modprobe br_netfilter
  netns "$name" sysctl -qw "${ROUTING[@]}" net.bridge.bridge-nf-call-{iptables,ip6tables}=1
  ip link add "ve$name" netns "$PREFIX-cp" type veth peer name eth0 netns "$PREFIX-$name"
  cp_ ip link set "ve$name" master br0 up
  netns "$name" ip link set lo up
  netns "$name" ip addr add "${HOSTS}1$n/$BITS" dev eth0
  netns "$name" ip link set eth0 up
  netns "$name" ip route add default via "$API"
  cp_ ip route add "${NODE_PODS/N/$n}" via "${HOSTS}1$n"
  if [ ! -f /sys/fs/cgroup/cgroup.controllers ]; then
    for group in /sys/fs/cgroup/*/; do
      group=$(basename "$group")
      [ "$group" = unified ] || mkdir -p "/sys/fs/cgroup/$group/$PREFIX-$name"
    done
    for group in cpus mems; do
      cat "/sys/fs/cgroup/cpuset/cpuset.$group" > "/sys/fs/cgroup/cpuset/$PREFIX-$name/cpuset.$group" 2> /dev/null || true
    done
  else
    # The kubelet requires these controllers in its cgroupRoot. A cgroup has only those that its parent enables.
    for group in cpu cpuset memory hugetlb pids; do
      grep -qw "$group" /sys/fs/cgroup/cgroup.controllers || continue
      echo "+$group" > /sys/fs/cgroup/cgroup.subtree_control ||
        { echo "cluster.sh: cannot enable $group: in a container, first empty the root cgroup" >&2; exit 1; }
    done
    mkdir -p "/sys/fs/cgroup/$PREFIX-$name"
  fi
  cat > "$dir/cni/10.conflist" <<J
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": false, "hairpinMode": true,
   "ipam": {"type": "host-local", "dataDir": "$dir/ipam", "ranges": [[{"subnet": "${NODE_PODS/N/$n}"}]], "routes": [{"dst": "$ANY/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
J
  cat > "$dir/containerd.toml" <<T
version = 2
root = "$dir/containerd"
state = "$dir/state"
[grpc]
  address = "$dir/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    base_runtime_spec = "$dir/container.json"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "$dir/cni"
T
  # Members choose their thread layout by the number of cores. Every other node behaves like a large one, whatever this machine has.
  local layouts=(shared dedicated)
  ctr oci spec | jq --arg variable "ETCD_THREAD_LAYOUT=${layouts[${name#n} % 2]}" \
    'del(.process.rlimits) | .process.env = [$variable]' > "$dir/container.json"
}
make_node() { # N: a host with the configuration of its kubelet and kube-proxy
  local n=$1 dir=$STATE/n$1 name=n$1
  make_host "$n"
  certificate "kubelet-$name" "/O=system:nodes/CN=system:node:$name" "subjectAltName=DNS:$name,IP:${HOSTS}1$n"
  kubeconfig "$dir/kubelet.kubeconfig" "kubelet-$name"
  cat > "$dir/kubelet.yaml" <<Y
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: $STATE/pki/ca.crt}}
authorization: {mode: Webhook}
cgroupDriver: cgroupfs
cgroupRoot: /$PREFIX-$name
failSwapOn: false
clusterDNS: ["$DNS"]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix://$dir/containerd.sock
tlsCertFile: $STATE/pki/kubelet-$name.crt
tlsPrivateKeyFile: $STATE/pki/kubelet-$name.key
# Absolute values, because a full disk of this machine would evict all pods.
evictionHard: {memory.available: "100Mi", nodefs.available: "200Mi", imagefs.available: "200Mi"}
imageGCHighThresholdPercent: 100
nodeStatusUpdateFrequency: 4s
podLogsDir: $dir/logs
resolvConf: ""
Y
  cat > "$dir/proxy.yaml" <<Y
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
clientConnection: {kubeconfig: $STATE/proxy.kubeconfig}
clusterCIDR: "$POD_RANGE"
hostnameOverride: $name
conntrack: {maxPerCore: 0, min: 0}
Y
  if [ "$(minor_version "$BIN/kubelet")" -ge 31 ]; then
    echo 'failCgroupV1: false' >> "$dir/kubelet.yaml"
  else
    echo 'featureGates: {NFTablesProxyMode: true}' >> "$dir/proxy.yaml"
  fi
}
start_node() {
  local n=$1 dir=$STATE/n$1 name=n$1 tar
  # A restarted node may have been deleted.
  kubectl apply -f - > /dev/null <<Y
apiVersion: v1
kind: Node
metadata: {name: $name, labels: {kubernetes.io/hostname: $name, topology.kubernetes.io/zone: $(zone "$n")}}
Y
  start "containerd-$name" nsenter --net="/var/run/netns/$PREFIX-$name" containerd -c "$dir/containerd.toml"
  for _ in $(seq 80); do ctr -a "$dir/containerd.sock" version > /dev/null 2>&1 && break; sleep 0.25; done
  for tar in img/*.tar; do ctr -a "$dir/containerd.sock" -n k8s.io images import "$tar" > /dev/null; done
  start "kubelet-$name" nsenter --net="/var/run/netns/$PREFIX-$name" "$BIN/kubelet" --config="$dir/kubelet.yaml" \
    --kubeconfig="$dir/kubelet.kubeconfig" --hostname-override="$name" --node-ip="${HOSTS}1$n" --root-dir="$dir/kubelet"
  start "proxy-$name" nsenter --net="/var/run/netns/$PREFIX-$name" "$BIN/kube-proxy" --config="$dir/proxy.yaml"
  [ "$POLICIES" = off ] || start_policies "$name"
}
kill_node() { # N: like a power failure
  local dir=$STATE/n$1 name=n$1 task file
  for file in pid/kubelet-$name pid/proxy-$name pid/policies-$name; do
    [ -f "$file" ] && kill -9 "$(cat "$file")" 2> /dev/null || true
    rm -f "$file"
  done
  for task in $(ctr -a "$dir/containerd.sock" -n k8s.io task ls -q 2> /dev/null); do
    ctr -a "$dir/containerd.sock" -n k8s.io task kill -s KILL "$task" > /dev/null 2>&1 || true
  done
  sleep 0.5
  stop "containerd-$name"
}

# --- NetworkPolicies and zonal volumes --------------------------------------------------------------------------------

start_policies() { # node
  # The suites run on node 1, and inspect the pods of all nodes. kube-router admits packets that have this mark.
  netns "$1" nft -f - <<N
table inet suite
flush table inet suite
table inet suite {
  chain admit { type filter hook forward priority mangle; ip saddr ${HOSTS}11 meta mark set meta mark | 0x10000; }
  chain refusals { type filter hook output priority filter; }
}
N
  start "policies-$1" nsenter --net="/var/run/netns/$PREFIX-$1" "$BIN/policy-controller" \
    --kubeconfig=admin.kubeconfig --node="$1" --services="$SERVICE_RANGE"
}
wait_for_policies() { # node: until the controller has written its last rule, which accepts the admitted packets
  for _ in $(seq 240); do
    [[ $(netns "$1" iptables -S) != *0x20000/0x20000*ACCEPT* ]] || return 0
    sleep 0.5
  done
  tail "log/policies-$1.log" >&2
  echo "cluster.sh: $1 does not enforce NetworkPolicies: use a kernel with ipset, or set POLICIES=off" >&2
  exit 1
}
denied() { # drop|refuse: kube-router refuses with an ICMP error. Without that, it drops packets as Calico and Cilium do
  local n
  [[ $1 =~ ^(drop|refuse)$ ]] || { echo "cluster.sh: denied $1: use drop or refuse" >&2; exit 2; }
  for n in $(nodes); do
    netns "n$n" nft flush chain inet suite refusals
    [ "$1" = refuse ] || netns "n$n" nft add rule inet suite refusals icmp type destination-unreachable drop
  done
}
volumes() { # count
  local n zone path
  mkdir -p volumes
  for zone in $(for n in $(nodes); do zone "$n"; done | sort -u); do
    for _ in $(seq "$1"); do
      path=$(mktemp -d "$STATE/volumes/$zone-XXXXXX")
      chmod 777 "$path"
      cat <<Y
---
apiVersion: v1
kind: PersistentVolume
metadata: {generateName: $zone-}
spec:
  storageClassName: zonal
  capacity: {storage: 16Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: $path}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [$zone]}]}]
Y
    done
  done | kubectl create -f - > /dev/null
}

# --- control plane and commands --------------------------------------------------------------------------------------------------------------

net() {
  [ ! -e "/var/run/netns/$PREFIX-cp" ] || return 0
  ip netns add "$PREFIX-cp"
  cp_ sysctl -qw "${ROUTING[@]}"
  cp_ ip link set lo up
  cp_ ip link add br0 type bridge
  cp_ ip addr add "$API/$BITS" dev br0
  cp_ ip link set br0 up
}
apiserver() { # N: sets $server to its command line, without flags for etcd
  local log=audit
  [ "$1" = 1 ] || log=audit-$1
  server=("$APISERVER" --secure-port=$((6442 + $1))
    --service-cluster-ip-range="$SERVICE_RANGE" --service-account-issuer=https://kubernetes.default.svc
    --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key --client-ca-file=pki/ca.crt
    --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key --authorization-mode=Node,RBAC
    --enable-admission-plugins=NodeRestriction --allow-privileged=true --advertise-address="$API" --bind-address="$ANY"
    --audit-policy-file=audit.yaml --audit-log-path="log/$log.log"
    --kubelet-client-certificate=pki/admin.crt --kubelet-client-key=pki/admin.key --kubelet-preferred-address-types=InternalIP)
  [ "$(minor_version "$APISERVER")" -lt 34 ] ||
    server+=(--feature-gates=MutatingAdmissionPolicy=true --runtime-config=admissionregistration.k8s.io/v1beta1=true)
}
start_apiserver() { # N flags-for-etcd
  local name=apiserver server
  [ "$1" = 1 ] || name=apiserver-$1
  apiserver "$1"
  # shellcheck disable=SC2086 # several flags
  start "$name" nsenter --net="/var/run/netns/$PREFIX-cp" "${server[@]}" $2 ${APISERVER_FLAGS:-}
}
up() {
  local count=${1:-3} n program programs="ip openssl nsenter" etcd
  [ "$count" = 0 ] || programs="$programs containerd ctr runc buildah nft busybox gcc"
  [ "$count" = 0 ] || [ "$POLICIES" = off ] || programs="$programs iptables ipset $BIN/policy-controller"
  for program in $programs; do
    command -v $program > /dev/null || { echo "cluster.sh: $program is missing; the header of this file lists its source" >&2; exit 1; }
  done
  [ "$(id -u)" = 0 ] || { echo "cluster.sh: network namespaces, mounts and containers need root" >&2; exit 1; }
  [ ! -d n1 ] || { echo "cluster.sh: $STATE already has a cluster: run down first" >&2; exit 1; }
  mkdir -p log pid pki
  declare -p FAMILY POLICIES ZONES > settings
  [ "$count" = 0 ] || images
  [ -f pki/ca.crt ] || authority
  net
  # Logs the requests of the tested operators, and whether they are allowed. The suite compares them with the roles.
  cat > audit.yaml <<Y
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Metadata, userGroups: ["system:serviceaccounts:quorate-system", "system:serviceaccounts:e2e-operator"]}
- {level: None}
Y
  rm -f log/audit*.log
  if [ -n "${ETCD_SERVERS:-}" ]; then
    etcd="--etcd-servers=$ETCD_SERVERS"
    [ -z "${ETCD_TLS:-}" ] || etcd="$etcd --etcd-cafile=$ETCD_TLS/ca.pem --etcd-certfile=$ETCD_TLS/cert.pem --etcd-keyfile=$ETCD_TLS/key.pem"
  else
    # Pods reach it too, so that the operator can back it up.
    start etcd nsenter --net="/var/run/netns/$PREFIX-cp" "${ETCD_SERVER:-$BIN/etcd}" --data-dir "$STATE/etcd" --unsafe-no-fsync \
      --listen-client-urls "http://127.0.0.1:2379,http://$API_HOST:2379" --advertise-client-urls "http://$API_HOST:2379"
    cat > pki/encryption.yaml <<Y
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- {resources: [secrets], providers: [{aescbc: {keys: [{name: key1, secret: "$(openssl rand -base64 32)"}]}}]}
Y
    etcd="--etcd-servers=http://127.0.0.1:2379 --encryption-provider-config=pki/encryption.yaml"
  fi
  for n in $(seq "${APISERVERS:-1}"); do start_apiserver "$n" "$etcd"; done
  for n in $(seq "${APISERVERS:-1}"); do
    for _ in $(seq 240); do kubectl --server="https://$API_HOST:$((6442 + n))" get --raw /readyz > /dev/null 2>&1 && break; sleep 0.5; done
    kubectl --server="https://$API_HOST:$((6442 + n))" get --raw /readyz > /dev/null
  done
  start controller-manager nsenter --net="/var/run/netns/$PREFIX-cp" "$BIN/kube-controller-manager" \
    --kubeconfig=controller-manager.kubeconfig --service-account-private-key-file=pki/sa.key --root-ca-file=pki/ca.crt \
    --cluster-signing-cert-file=pki/ca.crt --cluster-signing-key-file=pki/ca.key --cluster-cidr="$POD_RANGE" \
    --use-service-account-credentials --leader-elect=false --node-monitor-grace-period="${NODE_GRACE:-16s}"
  start scheduler nsenter --net="/var/run/netns/$PREFIX-cp" "$BIN/kube-scheduler" --kubeconfig=scheduler.kubeconfig --leader-elect=false
  kubectl create clusterrolebinding proxy --clusterrole=system:node-proxier --user=system:kube-proxy > /dev/null
  [ "$count" != 0 ] || return 0
  for n in $(seq "$count"); do make_node "$n"; start_node "$n"; done
  sed -e "s#@VOLUMES@#$STATE/volumes#; s#@DNS@#$DNS#" "$here/services.yaml" | kubectl apply -f - > /dev/null
  start limited-volumes nsenter --net="/var/run/netns/$PREFIX-cp" "$here/limited-volumes.sh" "$STATE/volumes" \
    "$BIN/kubectl" --kubeconfig=admin.kubeconfig
  kubectl wait --for=condition=Ready node --all --timeout=120s > /dev/null
  kubectl -n kube-system rollout status deploy/coredns --timeout=120s > /dev/null
  [ "$POLICIES" = off ] || for n in $(nodes); do wait_for_policies "n$n"; done
  kubectl get nodes
}
down() {
  local n name mounted pid
  for n in $(nodes); do
    if [ -d "n$n/disk" ]; then halt "$n"; else kill_node "$n" 2> /dev/null || true; fi
  done
  for name in balancer limited-volumes scheduler controller-manager $(cd pid 2> /dev/null && ls -d apiserver* 2> /dev/null) etcd; do stop "$name"; done
  for mounted in $(awk -v state="$STATE/" 'index($2, state) == 1 {print $2}' /proc/mounts | tac); do
    umount "$mounted" 2> /dev/null || umount -l "$mounted" || true
  done
  for pid in $(pgrep -f "containerd-shim-runc-v2 .*-address $STATE/" || true); do kill -9 "$pid" 2> /dev/null || true; done
  # All clusters share the directory of the pods' network namespaces. Ours have addresses of our pods.
  for name in $(ip netns list | awk '/^cni-/{print $1}'); do
    ip -n "$name" addr 2> /dev/null | grep -qE "inet6? ${PODS}[.:]" && ip netns del "$name" || true
  done
  for name in $(ip netns list | awk -v p="^$PREFIX-" '$1 ~ p {print $1}'); do ip netns del "$name"; done
  rm -rf "$STATE"/{etcd,pid,pki,volumes,settings,admin.kubeconfig} "$STATE"/n[0-9]* "$STATE"/img/loaded-*
}

# shellcheck source=e2e/kube/machines.sh
. "$here/machines.sh"

command=${1:-}
[ $# -eq 0 ] || shift
case $command in
  up) up "$@" ;;
  net) net ;;
  down) down ;;
  ctl) kubectl "$@" ;;
  in) n=${1:?a node}; shift; [ "$n" = 0 ] && n=cp || n=n$n; cd "$from"; exec nsenter --net="/var/run/netns/$PREFIX-$n" "$@" ;;
  load)
    for tar in "$@"; do
      tar=$(cd "$from" && readlink -f "$tar")
      for n in $(nodes); do ctr -a "$STATE/n$n/containerd.sock" -n k8s.io images import "$tar" > /dev/null; done
      # Nodes import all images from here when they start.
      cp "$tar" "img/loaded-${tar##*/}"
    done
    ;;
  cut) netns "n${1:?a node}" ip link set eth0 down ;;
  join) netns "n${1:?a node}" ip link set eth0 up; netns "n$1" ip route replace default via "$API" ;;
  kill) kill_node "${1:?a node}" ;;
  start) start_node "${1:?a node}" ;;
  machines) machines "${1:?a number}" ;;
  on) on "${1:?a machine}" "${@:2}" ;;
  halt) halt "${1:?a machine}" ;;
  boot) boot "${1:?a machine}" ;;
  denied) denied "${1:?drop or refuse}" ;;
  volumes) volumes "${1:?a number}" ;;
  apiserver)
    apiserver "${1:?a number}"
    # shellcheck disable=SC2016 # for the inner shell
    exec unshare --mount sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' "${2:?a file}" "${server[@]}" "${@:3}"
    ;;
  *) sed -n '2,/^#$/p' "$here/$(basename "$0")"; exit 2 ;;
esac
