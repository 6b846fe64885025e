#!/usr/bin/env bash
# Builds the kubectl plugin for macOS into DIR/quorate-VERSION-darwin-ARCH.tar.gz. It has no server, because that needs Linux.
# The script runs on macOS, so it must work with Bash 3.2 and the BSD tools.
#
#   release/plugin.sh DIR ARCH     ARCH is arm64 or amd64
# Environment:
#   BINARIES   directory with a quorate binary to package; nothing is compiled then
set -euo pipefail
usage='usage: release/plugin.sh DIR arm64|amd64'
case ${2:-} in
  arm64) target=aarch64-apple-darwin ;;
  amd64) target=x86_64-apple-darwin ;;
  *) echo "$usage" >&2; exit 2 ;;
esac
out=$(mkdir -p "$1" && cd "$1" && pwd)
cd "$(dirname "$0")/.."
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)

if [ -z "${BINARIES:-}" ]; then
  rustup target add "$target"
  cargo build --locked --profile dist --target "$target" --no-default-features -p quorate --bin quorate
fi

name=quorate-$version-darwin-$2
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
mkdir "$stage/$name"
install -m 0755 "${BINARIES:-${CARGO_TARGET_DIR:-target}/$target/dist}/quorate" "$stage/$name/"
release/notices.sh "$target" > "$stage/$name/THIRD-PARTY-NOTICES"
install -m 0644 LICENSE README.md config/samples/quick-start.yaml "$stage/$name/"
# Without COPYFILE_DISABLE, macOS stores extended attributes as additional files.
COPYFILE_DISABLE=1 tar -C "$stage" -czf "$out/$name.tar.gz" "$name"
