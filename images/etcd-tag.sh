#!/usr/bin/env bash
# Prints the tag of the etcd image for the tag of the other images: 3.7.3-quorate.0.1.0 for 0.1.0.
#   images/etcd-tag.sh [TAG]     default: dev
# kubeadm parses the tag as a semantic version, selects etcd's flags by it, and refuses to lower it. So it starts with the version of etcd
# that the server reports, and the rest has no underscores, empty parts or numbers with leading zeros.
set -euo pipefail
version=$(sed -n 's/^pub const VERSION: &str = "\(.*\)";/\1/p' "$(dirname "$0")/../crates/server/server/src/config.rs")
[ -n "$version" ] || { echo "images/etcd-tag.sh: crates/server/server/src/config.rs has no VERSION" >&2; exit 1; }
sed -E 's/_/-/g; s/\.+/./g; s/\.$//; s/\.0+([0-9])/.\1/g' <<< "$version-quorate.${1:-dev}"
