#!/usr/bin/env bash
# Installs `quorate` outside the checkout, from a git URL and from the files of `make package`, and runs the demo with each binary.
#   e2e/install.sh [git|package]...     default: both. The git URL has only what is committed
# The builds share one temporary directory, or CARGO_TARGET_DIR if that is set.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$work/target}
cd "$work"

install_git() {
  cargo install --locked --root "$work/git" --git "file://$root" quorate
}

# The packages are not published, so each is patched in. So is the replacement for protoc (crates/shared/tonic-prost-build).
install_package() {
  local file name version
  version=$(cargo pkgid --manifest-path "$root/Cargo.toml" quorate | sed 's/.*[#@]//')
  mkdir -p sources/.cargo
  cd sources
  printf '[patch.crates-io]\ntonic-prost-build.path = "%s"\n' "$root/crates/shared/tonic-prost-build" > .cargo/config.toml
  for file in "$root"/target/package/*-"$version".crate; do
    tar -xzf "$file"
    name=$(basename "$file" "-$version.crate")
    [ "$name" = quorate ] || echo "$name.path = \"$name-$version\"" >> .cargo/config.toml
  done
  cd "quorate-$version"
  # Records the patches in the lock file, and keeps all other versions.
  cargo update --workspace
  cargo install --locked --root "$work/package" --path .
}

[ $# -gt 0 ] || set -- git package
for source in "$@"; do
  case $source in
    git | package) ("install_$source") ;;
    *) echo "e2e/install.sh: unknown source $source: use git or package" >&2; exit 2 ;;
  esac
  rm -rf sources
  "$work/$source/bin/quorate" demo
done
echo "install: $# passed, 0 failed"
