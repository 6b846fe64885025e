#!/usr/bin/env bash
# Builds the commit or tag in release/previous once, and prints the path of the result.
#   previous-release.sh DIR           a directory without optimisation: the binaries in bin, the images as previous-*.tar,
#                                     and the sources, whose chart uses these images
#   previous-release.sh DIR PROFILE   only the server, with that cargo profile
set -euo pipefail
tools=$(mkdir -p "${1:?usage: previous-release.sh DIR [PROFILE]}" && cd "$1" && pwd)
cd "$(dirname "$0")/../.."
commit=$(git rev-parse --verify --quiet "$(< release/previous)^{commit}") ||
  { echo "previous-release.sh: this clone lacks $(< release/previous): run git fetch --unshallow --tags" >&2; exit 1; }
dir=$tools/release-$commit

unpack() {
  mkdir -p "$1"
  git archive "$commit" | tar -x -C "$1"
  cd "$1"
}

build_server() {
  local profile=$1 server=$2 wrapper=''
  unpack "$server.source"
  # In releases without the profile `mixed`, `release` has its settings.
  [ "$profile" != mixed ] || grep -q '^\[profile.mixed\]' Cargo.toml || profile=release
  # `make explore` links statically.
  [ "$profile" != explore ] || wrapper=$PWD/images/rustc-static

  RUSTC_WORKSPACE_WRAPPER='' RUSTC_WRAPPER=$wrapper cargo build --locked --target-dir target --profile "$profile" -p quorate-server
  mv target/*/quorate-server "$server"
  rm -r "$server.source"
}

build() {
  mkdir -p "$dir/bin"
  unpack "$dir/source"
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

if [ $# -gt 1 ]; then
  server=$dir/quorate-server-$2
  [ -x "$server" ] || build_server "$2" "$server" >&2
  echo "$server"
  exit
fi
[ -f "$dir/previous-quorate-server.tar" ] || build >&2
echo "$dir"
