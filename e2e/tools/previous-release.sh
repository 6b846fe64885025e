#!/usr/bin/env bash
# Builds the commit or tag in release/previous once, without optimisation, and prints the directory of the result.
#   previous-release.sh DIR
# That directory has the binaries in bin, the images as previous-*.tar, and the sources, whose chart uses these images.
set -euo pipefail
tools=$(mkdir -p "${1:?usage: previous-release.sh DIR}" && cd "$1" && pwd)
cd "$(dirname "$0")/../.."
commit=$(git rev-parse --verify --quiet "$(< release/previous)^{commit}") ||
  { echo "previous-release.sh: this clone lacks $(< release/previous): run git fetch --unshallow --tags" >&2; exit 1; }
dir=$tools/release-$commit

build() {
  mkdir -p "$dir"/{source,bin}
  git archive "$commit" | tar -x -C "$dir/source"
  cd "$dir/source"
  sed -i 's/^  tag: dev/  tag: previous/' charts/quorate/values.yaml

  if [ ! -x ../bin/quorate-server ]; then
    RUSTC_WORKSPACE_WRAPPER='' RUSTC_WRAPPER=$PWD/images/rustc-static \
      cargo build --locked --target-dir target -p quorate -p quorate-server --bins
    mv target/debug/{quorate,quorate-server} ../bin
  fi

  BINARIES=$dir/bin TAG=previous images/build.sh target/images
  for image in quorate quorate-server; do mv "target/images/$image.tar" "../previous-$image.tar"; done
  rm -r target
}

[ -f "$dir/previous-quorate-server.tar" ] || build >&2
echo "$dir"
