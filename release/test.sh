#!/usr/bin/env bash
# Tests a copy of the files that release/build.sh has written, outside the checkout. `make e2e-release` calls it.
#
#   release/test.sh DIR [PART...]
# Parts (default: all):
#   demo           runs the demo from the archive
#   plugin         installs the archive with krew, and starts the plugin
#   images         starts the images, and checks their licences
#   helm4, helm3   runs the main job on Kubernetes, with the packaged chart, the images and the archive's plugin
# Environment:
#   TOOLS   directory for e2e/tools/build.sh (default: target/e2e-tools)
#   DRIVER  the e2e binary, which drives the main job (default: an unoptimised one is built)
#   CASES   the cases of the main job
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
files=$(realpath "${1:?usage: release/test.sh DIR [PART...]}")
tools=$(realpath -m "${TOOLS:-$root/target/e2e-tools}")
driver=${DRIVER:+$(realpath "$DRIVER")}
shift
[ $# -gt 0 ] || set -- demo plugin images helm4 helm3
fail() { echo "release/test.sh: $*" >&2; exit 1; }
buildah() { command buildah --storage-driver vfs --root "$work/storage" --runroot "$work/run" "$@"; }

check_licences() { # directory
  local text
  cmp "$root/LICENSE" "$1/LICENSE"
  for text in '=== ring ' 'Rust Project' 'The Go Authors' 'GNU LESSER GENERAL PUBLIC LICENSE'; do
    grep -qF "$text" "$1/THIRD-PARTY-NOTICES" || fail "$1/THIRD-PARTY-NOTICES lacks '$text'"
  done
}

test_demo() {
  check_licences archive
  archive/quorate demo
}

test_plugin() {
  "$root/e2e/tools/build.sh" "$tools" krew > /dev/null
  export KREW_ROOT=$work/krew KREW_NO_UPGRADE_CHECK=1
  # krew requires an index, although it does not read it for a local manifest.
  git init --quiet krew/index/default
  PATH=$KREW_ROOT/bin:$PATH "$tools/bin/krew" install --manifest files/quorate.krew.yaml --archive "$archive"
  krew/bin/kubectl-quorate --version | grep -F "$version"
  check_licences "krew/store/quorate/v$version"
}

test_images() {
  local image container contents tag
  for image in quorate quorate-server; do
    container=$(buildah from --quiet "docker-archive:files/$image-image.tar")
    buildah run --isolation chroot "$container" "/usr/local/bin/$image" --version | grep -F "$version"
    buildah inspect "$container" |
      jq -e --arg version "$version" '.OCIv1.config.Labels["org.opencontainers.image.version"] == $version' > /dev/null
    contents=$(buildah mount "$container")
    cmp "archive/$image" "$contents/usr/local/bin/$image"
    check_licences "$contents/licenses"
  done

  container=$(buildah from --quiet docker-archive:files/etcd-image.tar)
  tag=$(tar -xOf files/etcd-image.tar manifest.json | jq -r '.[0].RepoTags[0] | sub(".*:"; "")')
  [ "$tag" = "$("$root/images/etcd-tag.sh" "$version")" ] || fail "the etcd image has the tag $tag"
  buildah run --isolation chroot "$container" etcd --version | grep -Fx "etcd Version: ${tag%%-*}"
  contents=$(buildah mount "$container")
  cmp archive/quorate-server "$contents/usr/local/bin/etcd"
  check_licences "$contents/licenses"
}

test_helm3() { main_job helm helm; }
test_helm4() { main_job helm4 helm-4; }

main_job() { # tool-target helm-binary
  "$root/e2e/tools/build.sh" "$tools" etcd kube s3 "$1" > /dev/null
  if [ -z "$driver" ]; then
    (cd "$root" && cargo build --locked --target-dir target -p e2e)
    driver=$root/target/debug/e2e
  fi

  # The suite finds the release files where a checkout has their sources, and the plugin beside its own binary.
  mkdir -p charts config/samples e2e images
  tar -xzf "files/quorate-$version.tgz" -C charts
  cp archive/quick-start.yaml config/samples
  for image in quorate quorate-server; do ln -f "files/$image-image.tar" "images/$image.tar"; done
  cp -a "$root/e2e/kube" e2e
  cp "$driver" archive/e2e

  "$tools/bin/$2" template db "files/etcd-$version.tgz" --set quorate.enabled=true > etcd.yaml
  grep -qF "/quorate-server:$version" etcd.yaml || fail "the etcd chart does not use the images of this release"
  # Without the case crds, Helm installs the packaged CRDs.
  # shellcheck disable=SC2086 # several cases
  QUORATE_KUBE_HELM=$2 archive/e2e kube --kube-bin-dir "$tools/bin" --images images --without crds \
    ${CASES:?set CASES, or run make e2e-release}
}

for part in "$@"; do
  declare -F "test_$part" > /dev/null || fail "unknown part $part: use demo, plugin, images, helm4 or helm3"
done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp -r "$files" files
(cd files && sha256sum --check --quiet SHA256SUMS)
version=$(sed -n 's/^  version: v//p' files/quorate.krew.yaml)
archive=files/quorate-$version-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/').tar.gz
mkdir archive
tar -xzf "$archive" -C archive --strip-components=1

for part in "$@"; do
  echo "=== release: $part"
  "test_$part"
done
echo "release: $# passed, 0 failed"
