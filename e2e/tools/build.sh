#!/usr/bin/env bash
# Builds the programs that the end-to-end suites run against, from pinned Go modules, into DIR/bin.
#   build.sh DIR [TARGET...]
# Targets (default: etcd):
#   etcd        etcd, etcdctl, etcdutl
#   users       the clients of `e2e bad-days`
#   go-client, python-clients, node-client, java-client
#               the scenarios of `e2e clients`, as bin/scenarios-LIBRARY. The last three need Python 3.11 with venv, Node.js 18
#               with npm, and Maven with JDK 17, so they are not part of all
#   suite       etcd's own tests as bin/common.test and bin/e2e.test; DIR/etcd-fixtures names the directory of their certificates
#   robustness  etcd's robustness suite as bin/robustness.test, and etcd 3.6 with its failpoints
#   benchmark   etcd's benchmark tool, and paced, the client that measures disruptions
#   volume      the model of a cloud volume
#   previous    the servers of etcd's previous minor versions, as bin/etcd-3.6 and bin/etcd-3.5
#   legacy      the server of etcd 3.4, as bin/etcd-3.4
#   later       the servers of etcd's newest patch release and of its next minor version, as bin/etcd-3.7 and bin/etcd-3.8
#   kube        Kubernetes with kubeadm, CoreDNS, local-path-provisioner and kube-router's NetworkPolicy controller.
#               KUBERNETES selects the version: oldest (the default) or newest of those that Quorate supports, or one
#               such as 1.34.3
#   stacked     for `e2e kubeadm`: a Kubernetes whose kubeadm ships etcd 3.6 in bin/stacked, and an earlier patch release of
#               its control plane in bin/stacked/previous
#   newest      the newest supported API server, as bin/kube-apiserver-newest
#   kubernetes-tests
#               the newest Kubernetes that builds, with its own tests, in DIR/kubernetes-tests. Go fetches a later toolchain for it,
#               so it is not part of all
#   clouds      fake-gcs-server and Azurite (needs Node.js 20, so it is not part of all)
#   stores      MinIO and SeaweedFS (needs micromamba, so it is not part of all)
#   helm4       Helm 4, as bin/helm-4
#   krew        the plugin manager of kubectl
#   helm, s3 (versitygw), prom (promtool), deny (cargo-deny), all
# If micromamba is installed, binaries that conda-forge has are taken from there. Go's caches make later calls quick, and a stamp of the
# versions skips a target that is up to date.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mkdir -p "${1:?usage: build.sh DIR [TARGET...]}" && cd "$1" && pwd)
shift
bin=$dir/bin
mkdir -p "$bin"
export CGO_ENABLED=0
# The compiler is faster if it collects garbage less often.
export GOGC=400
# Compiles sooner. It is not used for etcd, which the benchmarks measure.
QUICK='-gcflags=all=-l -dwarf=false'

# The version of etcd is in etcd/go.mod.
PREVIOUS=v3.6.8
OLDEST=v3.5.37
LEGACY=3.4.16
# etcd 3.4 has no module versions. This is the commit of 3.4.13, which Kubernetes required.
LEGACY_MODULE=v0.5.0-alpha.5.0.20200910180754-dd1b699fc489
NEWEST_PATCH=v3.7.5
NEXT=v3.8.0-alpha.0
BENCHMARK=$PREVIOUS # the module of the benchmark tool has no installable 3.7 release
KUBE_OLDEST=1.30.3
KUBE_NEWEST=1.37.2
# When you raise it, check whether its storage tests change further settings of their server: storage-tests/server.go must pass them on.
KUBE_TESTS=1.38.0-rc.0
KUBE_TESTS_TOOLCHAIN=go1.27.3
STACKED=1.34.3
STACKED_PREVIOUS=1.34.0
case ${KUBERNETES:-oldest} in
  oldest) KUBE=$KUBE_OLDEST ;;
  newest) KUBE=$KUBE_NEWEST ;;
  *) KUBE=$KUBERNETES ;;
esac
COREDNS=v1.14.7
LOCAL_PATH=v0.0.30
KUBE_ROUTER=v2.1.0
# Both binaries require both modules, so that their Kubernetes client has the same dependencies and is compiled once.
ADD_ON_MODULES="github.com/rancher/local-path-provisioner@$LOCAL_PATH"
ADD_ON_MODULES+=" github.com/cloudnativelabs/kube-router/v2@$KUBE_ROUTER"
GO_FUSE=v2.11.0
HELM=3.19.0
HELM_4=4.2.0
KREW=v0.4.3
VERSITYGW=v1.8.0
MINIO=2025.01.20.14.49.07
SEAWEEDFS=4.18
FAKE_GCS=v1.56.1
AZURITE=3.35.0
AZURE_CLIENT=12.26.0
PROMETHEUS=v0.316.0
CARGO_DENY=0.19.0

up_to_date() { # target versions
  [ "$(cat "$dir/stamp-$1" 2> /dev/null)" = "$2" ] && return 0
  command -v go > /dev/null || { echo "build.sh: install Go to build $1" >&2; exit 1; }
  return 1
}
finished() { echo "$2" > "$dir/stamp-$1"; } # target versions

# Builds in a scratch module, because `go install` refuses modules with replace directives.
program() { # name import-path 'module@version...' flag...
  mkdir -p "$dir/$1" && cd "$dir/$1"
  printf 'module tools\n\ngo 1.26\n\n' > go.mod
  # shellcheck disable=SC2086 # several modules
  printf 'require %s %s\n' ${3//@/ } >> go.mod
  go build -mod=mod -trimpath -buildvcs=false -ldflags '-s -w' "${@:4}" -o "$bin/$1" "$2"
}

# The module in etcd/ has its go.sum, so nothing needs to be resolved.
build_etcd() {
  local versions name
  versions=$(cat "$here"/etcd/go.* | sha256sum)
  up_to_date etcd "$versions" && return
  cd "$here/etcd"
  for name in server:etcd etcdctl:etcdctl etcdutl:etcdutl; do
    go build -trimpath -ldflags '-s -w' -o "$bin/${name#*:}" "go.etcd.io/etcd/${name%:*}/v3"
  done
  # The interaction scripts that crates/server/raft replays.
  go mod download go.etcd.io/raft/v3
  finished etcd "$versions"
}

build_users() {
  local versions
  versions=$(cat "$here"/etcd/go.* "$here"/etcd/users/* | sha256sum)
  up_to_date users "$versions" && return
  go build -C "$here/etcd" -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/users" ./users
  finished users "$versions"
}

build_go-client() {
  local versions
  versions=$(cat "$here"/etcd/go.* "$here"/etcd/scenarios/* | sha256sum)
  up_to_date go-client "$versions" && return
  go build -C "$here/etcd" -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/scenarios-go" ./scenarios
  finished go-client "$versions"
}

# Writes a script that runs a command with further arguments.
launcher() { # name command...
  printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "${@:2}")" > "$bin/$1"
  chmod +x "$bin/$1"
}

build_python-clients() {
  local target=$dir/python-clients versions library
  # A virtual environment works only with the interpreter that made it.
  versions="$(/usr/bin/python3 --version) $(sha256sum < "$here/python-versions.txt")"
  if ! up_to_date python-clients "$versions"; then
    /usr/bin/python3 -m venv --clear "$target"
    "$target/bin/pip" install --quiet --constraint "$here/python-versions.txt" etcd3gw 'patroni[etcd3]' 'psycopg[binary]'
    finished python-clients "$versions"
  fi
  cp "$here"/clients/python/*.py "$target"
  for library in etcd3gw patroni; do
    launcher "scenarios-$library" "$target/bin/python" "$target/${library}_scenarios.py"
  done
}

build_node-client() {
  local target=$dir/node-client versions
  versions=$(sha256sum < "$here/clients/node/package-lock.json")
  mkdir -p "$target"
  cp "$here"/clients/node/*.{js,json} "$target"
  if ! up_to_date node-client "$versions"; then
    npm ci --prefix "$target" --no-audit --no-fund --ignore-scripts
    finished node-client "$versions"
  fi
  launcher scenarios-node node "$target/main.js"
}

build_java-client() {
  local target=$dir/java-client versions
  versions=$(cat "$here"/clients/java/* | sha256sum)
  up_to_date java-client "$versions" && return
  rm -rf "$target"
  cp -r "$here/clients/java" "$target"
  mvn --batch-mode --quiet --file "$target/pom.xml" dependency:copy-dependencies
  javac -d "$target/classes" -cp "$target/target/dependency/*" "$target"/*.java
  # Each process runs for seconds, which the optimising compiler does not repay.
  launcher scenarios-jetcd java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$target/classes:$target/target/dependency/*" Main
  finished java-client "$versions"
}

build_suite() {
  local versions package version source
  versions=$(cat "$here"/etcd/go.* | sha256sum)
  up_to_date suite "$versions" && return
  cd "$here/etcd"
  for package in common e2e; do
    go test -c -trimpath -tags e2e -o "$bin/$package.test" "go.etcd.io/etcd/tests/v3/$package"
  done
  echo "$(go list -m -f '{{.Dir}}' go.etcd.io/etcd/tests/v3)/fixtures" > "$dir/etcd-fixtures"
  # The tests start servers with the sample of a configuration file, which is in etcd's main module.
  version=$(go list -m -f '{{.Version}}' go.etcd.io/etcd/tests/v3)
  source=$(go mod download -json "go.etcd.io/etcd/v3@$version" | sed -n 's/.*"Dir": "\(.*\)".*/\1/p')
  install -m 644 "$source/etcd.conf.yml.sample" "$dir/etcd.conf.yml.sample"
  finished suite "$versions"
}

build_robustness() {
  local versions gofail source
  versions="$PREVIOUS $(cat "$here"/etcd/go.* | sha256sum)"
  up_to_date robustness "$versions" && return
  go test -C "$here/etcd" -c -trimpath -o "$bin/robustness.test" go.etcd.io/etcd/tests/v3/robustness

  # The suite skips a cluster unless every member serves failpoints. gofail turns comments in etcd's sources into them.
  gofail=$(go list -C "$here/etcd" -m -f '{{.Path}}@{{.Version}}' go.etcd.io/gofail)
  program gofail go.etcd.io/gofail "$gofail"
  source=$(go mod download -json "go.etcd.io/etcd/server/v3@$PREVIOUS" | sed -n 's/.*"Dir": "\(.*\)".*/\1/p')
  rm -rf server && cp -r --no-preserve=mode "$source" server
  "$bin/gofail" enable server/etcdserver server/storage/{backend,mvcc} server/etcdserver/api/v3rpc
  go mod edit -require "go.etcd.io/etcd/server/v3@$PREVIOUS" -replace go.etcd.io/etcd/server/v3=./server
  go build -mod=mod -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/etcd-3.6-failpoints" go.etcd.io/etcd/server/v3
  finished robustness "$versions"
}

build_benchmark() {
  local versions
  versions="$BENCHMARK $(cat "$here"/etcd/go.* "$here"/etcd/paced/* | sha256sum)"
  up_to_date benchmark "$versions" && return
  go build -C "$here/etcd" -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/paced" ./paced
  program benchmark go.etcd.io/etcd/v3/tools/benchmark "go.etcd.io/etcd/v3@$BENCHMARK"
  finished benchmark "$versions"
}

build_volume() {
  local versions
  versions="$GO_FUSE $(sha256sum < "$here/volume/main.go")"
  up_to_date volume "$versions" && return
  install -D -m 644 "$here/volume/main.go" "$dir/limited-volume/main.go"
  program limited-volume . "github.com/hanwen/go-fuse/v2@$GO_FUSE"
  finished volume "$versions"
}

build_previous() {
  up_to_date previous "$PREVIOUS $OLDEST" && return
  program etcd-3.5 go.etcd.io/etcd/server/v3 "go.etcd.io/etcd/server/v3@$OLDEST"
  program etcd-3.6 go.etcd.io/etcd/server/v3 "go.etcd.io/etcd/server/v3@$PREVIOUS"
  finished previous "$PREVIOUS $OLDEST"
}

build_legacy() {
  up_to_date legacy "$LEGACY $LEGACY_MODULE" && return
  from_conda "etcd=$LEGACY" etcd:etcd-3.4 || program etcd-3.4 go.etcd.io/etcd "go.etcd.io/etcd@$LEGACY_MODULE"
  finished legacy "$LEGACY $LEGACY_MODULE"
}

build_later() {
  up_to_date later "$NEWEST_PATCH $NEXT" && return
  program etcd-3.7 go.etcd.io/etcd/server/v3 "go.etcd.io/etcd/server/v3@$NEWEST_PATCH"
  # The server of a prerelease may require older versions of etcd's other modules, which would then determine its version.
  program etcd-3.8 go.etcd.io/etcd/server/v3 "$(echo go.etcd.io/etcd/{server,api,pkg,client,client/pkg}/v3@$NEXT)"
  # `quorate local` finds a prerelease only by its whole version.
  ln -sf etcd-3.8 "$bin/etcd-$NEXT"
  finished later "$NEWEST_PATCH $NEXT"
}

# Copies binaries from conda-forge packages. Fails if micromamba or a package is not available.
from_conda() { # packages binary[:new-name]...
  local prefix=$dir/conda name
  command -v micromamba > /dev/null || return 1
  rm -rf "$prefix"
  # shellcheck disable=SC2086 # several packages
  micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge $1 > "$dir/conda.log" 2>&1 ||
    { echo "build.sh: conda-forge does not provide $1 (see $dir/conda.log); building from source" >&2; return 1; }
  for name in "${@:2}"; do install "$prefix/bin/${name%:*}" "$bin/${name#*:}" || return 1; done
  rm -rf "$prefix"
}

kubernetes_from_source() { # version output command...
  local release=$1 output=$2 source
  shift 2
  mkdir -p "$dir/kube-$release" && cd "$dir/kube-$release"
  if [ ! -f go.sum ]; then
    # Kubernetes replaces its own libraries with directories of its repository; their released modules are the same.
    source=$(go mod download -json "k8s.io/kubernetes@v$release" | sed -n 's/.*"Dir": "\(.*\)".*/\1/p')
    {
      printf 'module tools\n\ngo 1.26\n\nrequire k8s.io/kubernetes v%s\n\nreplace (\n' "$release"
      grep -oE 'k8s\.io/[a-z-]+ => \./staging' "$source/go.mod" | cut -d' ' -f1 | sort -u |
        sed "s#.*#\t& => & v0.${release#1.}#"
      printf ')\n'
    } > go.mod
  fi
  go build -mod=mod -trimpath -buildvcs=false "$QUICK" -o "$output" -ldflags "$(kubernetes_ldflags "$release")" "${@/#/k8s.io/kubernetes/cmd/}"
}

kubernetes_ldflags() { # version
  local version=k8s.io/component-base/version client=k8s.io/client-go/pkg/version minor=${1#1.}
  echo "-s -w -X $version.gitVersion=v$1 -X $client.gitVersion=v$1 -X $version.gitMajor=1 -X $version.gitMinor=${minor%%.*}"
}

build_kube() {
  local names=(kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl kubeadm)
  if ! up_to_date kube "$KUBE"; then
    from_conda "kubernetes-server=$KUBE kubernetes-client=$KUBE" "${names[@]}" || kubernetes_from_source "$KUBE" "$bin/" "${names[@]}"
    finished kube "$KUBE"
  fi
  build_policy_controller
  build_add_ons
}

build_add_ons() {
  up_to_date add-ons "$COREDNS $LOCAL_PATH" && return
  build_coredns
  program local-path-provisioner github.com/rancher/local-path-provisioner "$ADD_ON_MODULES" "$QUICK"
  finished add-ons "$COREDNS $LOCAL_PATH"
}

build_stacked() {
  local plane=(kube-apiserver kube-controller-manager kube-scheduler kube-proxy) node=(kubelet kubectl kubeadm) bin=$bin/stacked
  up_to_date stacked "$STACKED $STACKED_PREVIOUS" && return
  mkdir -p "$bin/previous"
  from_conda "kubernetes-server=$STACKED kubernetes-client=$STACKED" "${plane[@]}" "${node[@]}" ||
    kubernetes_from_source "$STACKED" "$bin/" "${plane[@]}" "${node[@]}"
  bin=$bin/previous
  from_conda "kubernetes-server=$STACKED_PREVIOUS" "${plane[@]}" || kubernetes_from_source "$STACKED_PREVIOUS" "$bin/" "${plane[@]}"
  finished stacked "$STACKED $STACKED_PREVIOUS"
}

build_policy_controller() {
  local versions
  versions="$KUBE_ROUTER $LOCAL_PATH $(sha256sum < "$here/policies/main.go")"
  up_to_date policies "$versions" && return
  install -D -m 644 "$here/policies/main.go" "$dir/policy-controller/main.go"
  program policy-controller . "$ADD_ON_MODULES" "$QUICK"
  finished policies "$versions"
}

build_newest() {
  up_to_date newest "$KUBE_NEWEST" && return
  kubernetes_from_source "$KUBE_NEWEST" "$bin/kube-apiserver-newest" kube-apiserver
  finished newest "$KUBE_NEWEST"
}

build_kubernetes-tests() {
  local versions package target=$dir/kubernetes-tests
  build_etcd
  build_add_ons
  mkdir -p "$target/bin"
  ln -sf "$bin"/{etcd,etcdctl,etcdutl,coredns,local-path-provisioner} "$target/bin"
  versions="$KUBE_TESTS $(sha256sum < "$here/storage-tests/server.go")"
  up_to_date kubernetes-tests "$versions" && return

  local -x GOTOOLCHAIN=$KUBE_TESTS_TOOLCHAIN
  local flags=(-mod=mod -trimpath -buildvcs=false "$QUICK" -ldflags '-s -w')
  kubernetes_from_source "$KUBE_TESTS" "$target/bin/" kube-{apiserver,controller-manager,scheduler,proxy} kubelet kubectl
  go build "${flags[@]}" -o "$target/bin/" k8s.io/kubernetes/test/images/agnhost k8s.io/sample-apiserver github.com/onsi/ginkgo/v2/ginkgo
  go test -c -vet=off "${flags[@]}" -ldflags "$(kubernetes_ldflags "$KUBE_TESTS")" -o "$target/bin/e2e.test" k8s.io/kubernetes/test/e2e

  # The storage tests embed etcd. In a copy of their module, our file takes over the function that starts it.
  rm -rf "$target/apiserver"
  cp -r --no-preserve=mode "$(go list -m -f '{{.Dir}}' k8s.io/apiserver)" "$target/apiserver"
  cd "$target/apiserver"
  sed -i 's/^func RunEtcd(/func runEmbeddedEtcd(/' pkg/storage/etcd3/testserver/test_server.go
  cp "$here/storage-tests/server.go" pkg/storage/etcd3/testserver
  for package in storage/etcd3 storage/cacher registry/generic/registry; do
    go test -c -vet=off "${flags[@]}" -o "$target/bin/${package##*/}.test" "./pkg/$package"
  done
  finished kubernetes-tests "$versions"
}

# CoreDNS with the plugins that e2e/kube/services.yaml configures. The others need the clients of three clouds.
build_coredns() {
  mkdir -p "$dir/coredns" && cd "$dir/coredns"
  [ -f go.mod ] || printf 'module tools\n\ngo 1.26\n' > go.mod
  cat > main.go << 'GO'
package main

import (
	"github.com/coredns/coredns/coremain"
	_ "github.com/coredns/coredns/plugin/cache"
	_ "github.com/coredns/coredns/plugin/errors"
	_ "github.com/coredns/coredns/plugin/kubernetes"
	_ "github.com/coredns/coredns/plugin/ready"
)

func main() { coremain.Run() }
GO
  go get "github.com/coredns/coredns@$COREDNS"
  go build -mod=mod -trimpath -buildvcs=false "$QUICK" -ldflags '-s -w' -o "$bin/coredns" .
}

build_helm() {
  up_to_date helm "$HELM" && return
  from_conda "kubernetes-helm=$HELM" helm || program helm helm.sh/helm/v3/cmd/helm "helm.sh/helm/v3@v$HELM" "$QUICK"
  finished helm "$HELM"
}

build_helm4() {
  up_to_date helm4 "$HELM_4" && return
  from_conda "kubernetes-helm=$HELM_4" helm:helm-4 ||
    program helm-4 helm.sh/helm/v4/cmd/helm "helm.sh/helm/v4@v$HELM_4" "$QUICK"
  finished helm4 "$HELM_4"
}

build_krew() {
  up_to_date krew "$KREW" && return
  program krew sigs.k8s.io/krew/cmd/krew "sigs.k8s.io/krew@$KREW" "$QUICK"
  finished krew "$KREW"
}

build_s3() {
  up_to_date s3 "$VERSITYGW" && return
  program versitygw github.com/versity/versitygw/cmd/versitygw "github.com/versity/versitygw@$VERSITYGW" "$QUICK"
  finished s3 "$VERSITYGW"
}

build_stores() {
  up_to_date stores "$MINIO $SEAWEEDFS" && return
  from_conda "minio-server=$MINIO seaweedfs=$SEAWEEDFS" minio weed ||
    { echo "build.sh: MinIO and SeaweedFS need micromamba and conda-forge" >&2; exit 1; }
  finished stores "$MINIO $SEAWEEDFS"
}

build_clouds() {
  local versions
  versions="$FAKE_GCS $AZURITE $AZURE_CLIENT $(cat "$here"/stores/* | sha256sum)"
  up_to_date clouds "$versions" && return
  mkdir -p "$dir/clouds" && cd "$dir/clouds"
  cp "$here"/stores/* .
  [ -f go.mod ] || printf 'module tools\n\ngo 1.26\n' > go.mod
  go get "github.com/fsouza/fake-gcs-server@$FAKE_GCS"
  go build -mod=mod -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/fake-gcs" fake-gcs.go
  npm install --prefix . --no-audit --no-fund --ignore-scripts "azurite@$AZURITE" "@azure/storage-blob@$AZURE_CLIENT"
  ln -sf "$PWD/node_modules/.bin/azurite-blob" "$bin/azurite-blob"
  ln -sf "$PWD/azure-container.js" "$bin/azure-container"
  finished clouds "$versions"
}

build_prom() {
  up_to_date prom "$PROMETHEUS" && return
  # Without service discovery, which promtool does not need: its cloud clients are most of the build.
  program promtool github.com/prometheus/prometheus/cmd/promtool "github.com/prometheus/prometheus@$PROMETHEUS" \
    -tags=remove_all_sd "$QUICK"
  finished prom "$PROMETHEUS"
}

build_deny() {
  up_to_date deny "$CARGO_DENY" && return
  # Without optimisation, because it runs for seconds.
  from_conda "cargo-deny=$CARGO_DENY" cargo-deny ||
    env -u RUSTC_WRAPPER -u RUSTC_WORKSPACE_WRAPPER cargo install --quiet --locked --debug --force --root "$dir" "cargo-deny@$CARGO_DENY"
  finished deny "$CARGO_DENY"
}

[ $# -gt 0 ] || set -- etcd
[ "$*" != all ] || set -- etcd users go-client suite robustness benchmark volume previous legacy later kube stacked newest helm helm4 krew s3 prom deny
for target in "$@"; do
  [ "$target" != kubeadm ] || target=kube
  declare -F "build_$target" > /dev/null ||
    { echo "build.sh: unknown target $target: the header of this file lists the targets" >&2; exit 2; }
  "build_$target"
done
ls "$bin"
