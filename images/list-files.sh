#!/usr/bin/env bash
# Lists the files in an image archive, without directories.
#   images/list-files.sh ARCHIVE
set -euo pipefail
archive=${1:?name the archive of an image}
unpacked=$(mktemp -d)
trap 'rm -rf "$unpacked"' EXIT
tar -xf "$archive" -C "$unpacked"
# Layers may be compressed. tar detects that in a file, but not in a pipe.
tr -d ' \t\n' < "$unpacked/manifest.json" | sed -E 's/.*"Layers":\[([^]]*)\].*/\1,/' | tr -d '"' | tr , '\n' |
  while read -r layer; do tar -tf "$unpacked/$layer"; done | grep -v '/$' | sort -u
