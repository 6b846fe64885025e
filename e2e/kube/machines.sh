# Machines on which kubeadm runs. cluster.sh sources this file.
#
# A machine is a node of cluster.sh with its own mount, PID and UTS namespaces, in which machine/init runs. Its changes to /etc, /usr and
# /var stay in nN/disk. HAProxy in the network of the control plane is the endpoint of the API servers.
#
# BIN/stacked has the binaries of Kubernetes, and BIN/stacked/previous those of the release that kubeadm installs first. kubeadm's
# configuration is in /etc/kubeadm.yaml and /etc/kubeadm-upgrade.yaml on each machine.
# shellcheck shell=bash disable=SC2154 # variables of cluster.sh

BOOTSTRAP_TOKEN=e2ee2e.0123456789abcdef
# The suite fills this quota.
QUOTA_BYTES=$((64 << 20))

image_of() { # name tag binary...: the binaries in /usr/local/bin, with the libraries that they load
  local name=$1 tag=$2 binary library d
  d=$(mktemp -d)
  for binary in "${@:3}"; do
    install -D "$binary" "$d/files/usr/local/bin/$(basename "${binary%-3.6}")"
    # ldd fails for a static binary, and omits the loader of one that has no libraries.
    for library in $({ ldd "$binary" 2> /dev/null || true; readelf -lW "$binary" 2> /dev/null; } | grep -o ' /[^] ]*' || true); do
      install -D "$library" "$d/files$library"
    done
  done
  image "$name" "$tag" $'FROM scratch\nCOPY files /\nENV PATH=/usr/local/bin'
  buildah rmi "localhost/$name:$tag" > /dev/null
  rm -rf "$d"
}
release_in() { "$1/kube-apiserver" --version | cut -d' ' -f2; } # directory
tag_of() { # name: of the image that kubeadm asks for
  "$BIN/stacked/kubeadm" config images list --kubernetes-version "$(release_in "$BIN/stacked")" | sed -n "s#.*/$1:##p"
}
machine_images() {
  [ img/machines -nt "$here/machines.sh" ] && [ img/machines -nt "$BIN/stacked/kubeadm" ] && [ img/machines -nt "$BIN/etcd-3.6" ] && return
  rm -rf img
  mkdir img
  local d source release name
  d=$(mktemp -d)
  pause_image
  image pause "$(tag_of pause)" 'FROM localhost/pause:1'
  rm -rf "$d"
  for source in "$BIN/stacked/previous" "$BIN/stacked"; do
    release=$(release_in "$source")
    for name in kube-apiserver kube-controller-manager kube-scheduler; do image_of "$name" "$release" "$source/$name"; done
    image_of kube-proxy "$release" "$source/kube-proxy" "$(command -v nft)"
  done
  # Our build of etcd 3.6 gets the tag that kubeadm asks for, and its own version as a second tag.
  image_of etcd "$(tag_of etcd)" "$BIN/etcd-3.6"
  image_of etcd "$("$BIN/etcd-3.6" --version | sed -n 's/^etcd Version: //p')-0" "$BIN/etcd-3.6"
  touch img/machines
}

kubeadm_configuration() { # N
  local endpoint="{advertiseAddress: \"${HOSTS}1$1\"}" registration
  registration="nodeRegistration:
  criSocket: unix:///run/containerd/containerd.sock
  imagePullPolicy: Never
  taints: []
  # The machines share the kernel, the cgroups and the cores of the host.
  ignorePreflightErrors: [SystemVerification, NumCPU, Mem, Swap]
  kubeletExtraArgs: [{name: cgroup-root, value: /$PREFIX-n$1}, {name: node-ip, value: \"${HOSTS}1$1\"}]"
  if [ "$1" != 1 ]; then
    cat <<Y
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
$registration
discovery: {bootstrapToken: {apiServerEndpoint: "$API_HOST:6443", token: $BOOTSTRAP_TOKEN, unsafeSkipCAVerification: true}}
controlPlane: {localAPIEndpoint: $endpoint, certificateKey: "$certificate_key"}
Y
    return
  fi
  cat <<Y
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
$registration
localAPIEndpoint: $endpoint
bootstrapTokens: [{token: $BOOTSTRAP_TOKEN}]
certificateKey: "$certificate_key"
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(release_in "$BIN/stacked/previous")
imageRepository: localhost
controlPlaneEndpoint: "$API_HOST:6443"
networking: {serviceSubnet: "$SERVICE_RANGE"}
# Our build of CoreDNS lacks plugins that kubeadm configures.
dns: {disabled: true}
# A kubelet that uses its own node's API server waits 34 s for it before it starts a changed etcd pod, with either server.
featureGates: {ControlPlaneKubeletLocalMode: false}
etcd: {local: {extraArgs: [{name: quota-backend-bytes, value: "$QUOTA_BYTES"}]}}
apiServer:
  extraArgs:
  # Without the cache, a watch of ConfigMaps is a watch in etcd, and can resume after the API server has restarted.
  - {name: watch-cache-sizes, value: "configmaps#0"}
  # Otherwise a stopping API server waits for its watches until it is killed.
  - {name: shutdown-send-retry-after, value: "true"}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
evictionHard: {memory.available: "100Mi", nodefs.available: "200Mi", imagefs.available: "200Mi"}
imageGCHighThresholdPercent: 100
resolvConf: ""
featureGates: {KubeletCrashLoopBackOffMax: true}
crashLoopBackOff: {maxContainerRestartPeriod: 10s}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
clusterCIDR: "$POD_RANGE"
conntrack: {maxPerCore: 0, min: 0}
Y
}

upgrade_configuration() {
  cat <<Y
apiVersion: kubeadm.k8s.io/v1beta4
kind: UpgradeConfiguration
# kubeadm checks CoreDNS although it is disabled.
apply: {imagePullPolicy: Never, ignorePreflightErrors: [SystemVerification, CoreDNSUnsupportedPlugins, CoreDNSMigration]}
node: {imagePullPolicy: Never, ignorePreflightErrors: [SystemVerification]}
Y
}

start_balancer() { # count
  local n
  cat > haproxy.cfg <<C
global
  maxconn 400
defaults
  timeout connect 1s
  timeout check 3s
  timeout client 1h
  timeout server 1h
  option redispatch 1
listen api
  bind $API:6443
  option httpchk GET /readyz
  default-server check check-ssl verify none inter 1s fall 2 rise 1 on-marked-down shutdown-sessions
C
  for n in $(seq "$1"); do echo "  server n$n ${HOSTS}1$n:6443"; done >> haproxy.cfg
  start balancer nsenter --net="/var/run/netns/$PREFIX-cp" haproxy -db -f haproxy.cfg
}

# The host's process ID of a machine's init, which is the only child of unshare.
init_of() { [ -f "pid/machine-n$1" ] && pgrep -P "$(cat "pid/machine-n$1")"; } # N
on() { # N command...
  local init
  init=$(init_of "$1") || { echo "cluster.sh: machine $1 does not run" >&2; exit 1; }
  # Like a login, it inherits no variables, such as those of proxies and cloud credentials.
  exec nsenter --target "$init" --mount --uts --pid --net env --ignore-environment --chdir=/var/home \
    HOME=/var/home PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "${@:2}"
}
boot() { # N
  local dir=$STATE/n$1
  start "machine-n$1" nsenter --net="/var/run/netns/$PREFIX-n$1" env --ignore-environment PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    unshare --mount --uts --pid --kill-child --mount-proc "$here/machine/init" "$dir"
  for _ in $(seq 240); do
    [ ! -f "$dir/booted" ] || return 0
    sleep 0.25
  done
  tail "log/machine-n$1.log" >&2
  echo "cluster.sh: machine $1 does not boot" >&2
  exit 1
}
halt() { # N: the kernel kills all processes of a PID namespace when its init exits
  local init
  if init=$(init_of "$1"); then
    kill -9 "$init"
    while [ -d "/proc/$init" ]; do sleep 0.1; done
  fi
  rm -f "pid/machine-n$1" "n$1/booted"
}

machines() { # count
  local n program certificate_key pids=() pid tar
  for program in ip nsenter unshare pgrep containerd ctr runc buildah nft gcc readelf haproxy "$BIN/etcd-3.6" "$BIN/stacked/kubeadm"; do
    command -v "$program" > /dev/null || { echo "cluster.sh: $program is missing; make e2e-kubeadm installs it" >&2; exit 1; }
  done
  [ ! -d n1 ] || { echo "cluster.sh: $STATE already has a cluster: run down first" >&2; exit 1; }
  mkdir -p log pid
  machine_images
  net
  start_balancer "$1"
  certificate_key=$(openssl rand -hex 32)
  for n in $(seq "$1"); do
    make_host "$n"
    mkdir -p "n$n"/disk/{etc,usr/local/bin}
    kubeadm_configuration "$n" > "n$n/disk/etc/kubeadm.yaml"
    upgrade_configuration > "n$n/disk/etc/kubeadm-upgrade.yaml"
    ln -s "$BIN"/stacked/{kubeadm,kubectl,kubelet} "$here/machine/systemctl" "n$n/disk/usr/local/bin/"
    boot "$n"
    for tar in img/*.tar; do ctr -a "$STATE/n$n/containerd.sock" -n k8s.io images import "$tar" > /dev/null; done &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid"; done
}
