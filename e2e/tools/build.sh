#!/usr/bin/env bash
# Builds the programs that the end-to-end suites run against, from pinned Go modules, into DIR/bin.
#   build.sh DIR [TARGET...]
# Targets (default: etcd):
#   etcd        etcd, etcdctl, etcdutl
#   suite       etcd's own tests as bin/common.test and bin/e2e.test; DIR/etcd-fixtures names the directory of their certificates
#   benchmark   etcd's benchmark tool
#   previous    the servers of etcd's previous minor versions, as bin/etcd-3.6 and bin/etcd-3.5
#   kube        Kubernetes, CoreDNS and local-path-provisioner
#   kubeadm     kubeadm, whose certificates and manifests the adoption suite uses
#   clouds      fake-gcs-server and Azurite (needs Node.js 20, so it is not part of all)
#   helm, s3 (versitygw), prom (promtool), all
# Without caches on two cores, kube takes about 6 minutes, prom 4, the others 1 each. Go's caches make later calls quick, and a stamp of
# the versions skips a target that is up to date.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
dir=$(mkdir -p "${1:?usage: build.sh DIR [etcd|suite|benchmark|previous|kube|kubeadm|helm|s3|clouds|prom|all]...}" && cd "$1" && pwd)
shift
bin=$dir/bin
mkdir -p "$bin"
export CGO_ENABLED=0

# The version of etcd is in etcd/go.mod.
PREVIOUS=v3.6.8
OLDEST=v3.5.37
BENCHMARK=$PREVIOUS # the module of the benchmark tool has no installable 3.7 release
KUBE=1.35.4
COREDNS=v1.14.7
LOCAL_PATH=v0.0.30
HELM=v3.22.0
VERSITYGW=v1.8.0
FAKE_GCS=v1.56.1
AZURITE=3.35.0
AZURE_CLIENT=12.26.0
PROMETHEUS=v0.316.0

up_to_date() { # target versions
  [ "$(cat "$dir/stamp-$1" 2> /dev/null)" = "$2" ] && return 0
  command -v go > /dev/null || { echo "build.sh: install Go to build $1" >&2; exit 1; }
  return 1
}
finished() { echo "$2" > "$dir/stamp-$1"; } # target versions

# A scratch module that imports the programs: `go install` refuses modules with replace directives.
scratch() { # name import-path...
  mkdir -p "$dir/$1" && cd "$dir/$1"
  shift
  [ -f go.mod ] || printf 'module tools\n\ngo 1.26\n' > go.mod
  { printf '//go:build tools\n\npackage tools\n\nimport (\n'; printf '\t_ "%s"\n' "$@"; printf ')\n'; } > tools.go
}

program() { # name import-path module@version
  scratch "$1" "$2"
  go get "$3"
  go mod tidy
  go build -trimpath -ldflags '-s -w' -o "$bin/$1" "$2"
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
  # The interaction scripts that crates/raft replays.
  go mod download go.etcd.io/raft/v3
  finished etcd "$versions"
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

build_benchmark() {
  up_to_date benchmark "$BENCHMARK" && return
  program benchmark go.etcd.io/etcd/v3/tools/benchmark "go.etcd.io/etcd/v3@$BENCHMARK"
  finished benchmark "$BENCHMARK"
}

build_previous() {
  up_to_date previous "$PREVIOUS $OLDEST" && return
  program etcd-3.5 go.etcd.io/etcd/server/v3 "go.etcd.io/etcd/server/v3@$OLDEST"
  program etcd-3.6 go.etcd.io/etcd/server/v3 "go.etcd.io/etcd/server/v3@$PREVIOUS"
  finished previous "$PREVIOUS $OLDEST"
}

build_kube() {
  local versions="kubernetes $KUBE coredns $COREDNS local-path $LOCAL_PATH"
  up_to_date kube "$versions" && return
  local names=(kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl) source
  scratch kube "${names[@]/#/k8s.io/kubernetes/cmd/}"
  if [ ! -f go.sum ]; then
    # Kubernetes replaces its own libraries with directories of its repository; their released modules are the same.
    source=$(go mod download -json "k8s.io/kubernetes@v$KUBE" | sed -n 's/.*"Dir": "\(.*\)".*/\1/p')
    {
      printf 'module tools\n\ngo 1.26\n\nrequire k8s.io/kubernetes v%s\n\nreplace (\n' "$KUBE"
      grep -oE 'k8s\.io/[a-z-]+ v0\.0\.0( |$)' "$source/go.mod" | cut -d' ' -f1 | sort -u |
        sed "s#.*#\t& => & v0.${KUBE#1.}#"
      printf ')\n'
    } > go.mod
  fi
  go mod tidy
  local version=k8s.io/component-base/version client=k8s.io/client-go/pkg/version minor=${KUBE#1.}
  go build -trimpath -o "$bin/" -ldflags "-s -w -X $version.gitVersion=v$KUBE -X $client.gitVersion=v$KUBE \
    -X $version.gitMajor=1 -X $version.gitMinor=${minor%%.*}" "${names[@]/#/k8s.io/kubernetes/cmd/}"
  build_coredns
  program local-path-provisioner github.com/rancher/local-path-provisioner \
    "github.com/rancher/local-path-provisioner@$LOCAL_PATH"
  finished kube "$versions"
}

# Uses the module of build_kube.
build_kubeadm() {
  up_to_date kubeadm "$KUBE" && return
  build_kube
  cd "$dir/kube"
  go build -mod=mod -trimpath -o "$bin/kubeadm" -ldflags "-s -w -X k8s.io/component-base/version.gitVersion=v$KUBE" \
    k8s.io/kubernetes/cmd/kubeadm
  finished kubeadm "$KUBE"
}

# CoreDNS with the plugins that e2e/kube/services.yaml configures. The others need the clients of three clouds.
build_coredns() {
  mkdir -p "$dir/coredns" && cd "$dir/coredns"
  rm -f tools.go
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
  go mod tidy
  go build -trimpath -buildvcs=false -ldflags '-s -w' -o "$bin/coredns" .
}

build_helm() {
  up_to_date helm "$HELM" && return
  program helm helm.sh/helm/v3/cmd/helm "helm.sh/helm/v3@$HELM"
  finished helm "$HELM"
}

build_s3() {
  up_to_date s3 "$VERSITYGW" && return
  program versitygw github.com/versity/versitygw/cmd/versitygw "github.com/versity/versitygw@$VERSITYGW"
  finished s3 "$VERSITYGW"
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
  GOFLAGS="${GOFLAGS:+$GOFLAGS }-tags=remove_all_sd" program promtool github.com/prometheus/prometheus/cmd/promtool \
    "github.com/prometheus/prometheus@$PROMETHEUS"
  finished prom "$PROMETHEUS"
}

[ $# -gt 0 ] || set -- etcd
[ "$*" != all ] || set -- etcd suite benchmark previous kube kubeadm helm s3 prom
for target in "$@"; do
  case $target in
    etcd | suite | benchmark | previous | kube | kubeadm | helm | s3 | clouds | prom) "build_$target" ;;
    *) echo "build.sh: unknown target $target: use etcd, suite, benchmark, previous, kube, kubeadm, helm, s3, clouds, prom or all" >&2; exit 2 ;;
  esac
done
ls "$bin"
