#!/usr/bin/env bash
# Builds everything that a release consists of into DIR, for the architecture of this machine:
#   quorate-VERSION-linux-ARCH.tar.gz   static binaries and their licences. It has no links, which krew would reject
#   quorate-image.tar, quorate-server-image.tar   the operator's images, for `docker load`, `kind load image-archive` or `k3d image import`
#   etcd-image.tar                      the server in place of etcd's image
#   quorate-VERSION.tgz                 the Helm chart
#   etcd-VERSION.tgz                    the Helm chart for one cluster, which contains the other
#   install.yaml                        the same without Helm: kubectl apply --server-side -f install.yaml
#   quorate.krew.yaml                   manifest for krew
#   sbom.cdx.json                       the linked crates and libraries, with versions and licences (CycloneDX)
#   SHA256SUMS
#
#   release/build.sh [DIR]     default: target/release-files
# Environment:
#   REGISTRY   registry and path of the pushed images (default: localhost, for images loaded into the nodes)
#   BASE_URL   where the files will be downloaded from, for the krew manifest
#   SOURCE_URL where the files of this commit can be browsed, for the links in the charts' READMEs (default: they name the files)
#   PROFILE    cargo profile (default: dist; mixed builds sooner), or BINARIES as for images/build.sh
set -euo pipefail
cd "$(dirname "$0")/.."
out=$(mkdir -p "${1:-target/release-files}" && cd "${1:-target/release-files}" && pwd)
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
registry=${REGISTRY:-localhost}
architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
for tool in helm jq; do
  command -v $tool > /dev/null || { echo "release/build.sh: install $tool" >&2; exit 1; }
done
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

echo "1 of 4: binaries and images"
IMAGE_PATH=$registry TAG=$version images/build.sh "$stage/images"
for image in quorate quorate-server etcd; do mv "$stage/images/$image.tar" "$out/$image-image.tar"; done

echo "2 of 4: archive"
name=quorate-$version-linux-$architecture
mkdir "$stage/$name"
install -m 0755 "$stage"/images/context/quorate*/usr/local/bin/quorate* "$stage/$name/"
install -m 0644 "$stage"/images/context/quorate/licenses/* README.md config/samples/quick-start.yaml "$stage/$name/"
tar -C "$stage" --owner=0 --group=0 --sort=name --mtime=@0 -czf "$out/$name.tar.gz" "$name"

echo "3 of 4: chart and manifests"
cp -r charts/quorate "$stage/quorate"
sed -i "s#localhost/#$registry/#; s/^  tag: dev/  tag: \"\"/" "$stage/quorate/values.yaml"
# Relative links do not work in a packaged chart.
resolve_links() { # chart
  local link='\1 (`\2` in the Quorate repository)'
  [ -z "${SOURCE_URL:-}" ] || link="[\\1](${SOURCE_URL%/}/\\2\\3)"
  sed -i -E "s|\]\(\.\./([a-z])|](../../charts/\1|g; s|\[([^]]*)\]\(\.\./\.\./([^)#]*)([^)]*)\)|$link|g" "$stage/$1/README.md"
}
resolve_links quorate
cp LICENSE "$stage/quorate"
helm package "$stage/quorate" --version "$version" --app-version "$version" --destination "$out" > /dev/null
cp -r charts/etcd "$stage/etcd"
rm "$stage/etcd/charts/quorate"
cp "$out/quorate-$version.tgz" "$stage/etcd/charts/"
resolve_links etcd
cp LICENSE "$stage/etcd"
helm package "$stage/etcd" --version "$version" --app-version "$version" --destination "$out" > /dev/null
{
  printf 'apiVersion: v1\nkind: Namespace\nmetadata:\n  name: quorate-system\n'
  helm template quorate "$out/quorate-$version.tgz" --namespace quorate-system --include-crds --kube-version 1.30.0
} > "$out/install.yaml"

echo "4 of 4: bill of materials, krew manifest and checksums"
release/sbom.sh > "$out/sbom.cdx.json"
release/index.sh "$out" "$version"
ls -l "$out"
