#!/usr/bin/env bash
# Lists the crates that are linked into the binaries for TARGET, as NAME|VERSION|LICENSE|REPOSITORY.
#   release/crates.sh TARGET
set -euo pipefail
cd "$(dirname "$0")/.."
case ${1:?usage: release/crates.sh TARGET} in
  *-darwin) packages=(-p quorate --no-default-features) ;;
  *) packages=(-p quorate -p quorate-server) ;;
esac
cargo tree --locked --color never --target "$1" "${packages[@]}" --edges normal,no-proc-macro \
  --prefix none --format '{p}|{l}|{r}' | sed -E '/^$/d; s/ \(\*\)$//; s/ v([^ |]*)[^|]*/|\1/' | LC_ALL=C sort -u
