#!/usr/bin/env bash
# Writes the whole file system of each image to DIR/quorate, DIR/quorate-server and DIR/etcd. The Dockerfile and images/build.sh call it.
#   images/assemble.sh DIR
# images/build.sh describes the variables PROFILE, BINARIES, NOTICES and CA_BUNDLE.
set -euo pipefail
umask 022
root=$(cd "$(dirname "$0")/.." && pwd)
context=$(mkdir -p "${1:?usage: images/assemble.sh DIR}" && cd "$1" && pwd)
profile=${PROFILE:-dist}
cd "$root"
fail() { echo "images/assemble.sh: $*" >&2; exit 1; }

# Everything that can be missing is checked before the compilation.
command -v readelf > /dev/null || fail "readelf is missing: install binutils"
# Debian's copy of Mozilla's list comes first, because it lacks the CAs that were added to this machine. The others are the bundles of
# Debian, Alpine and Arch, of Fedora, of SUSE, and of macOS.
certificates=(/usr/share/ca-certificates/mozilla/*.crt)
for bundle in /etc/ssl/certs/ca-certificates.crt /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem; do
  [ -f "${certificates[0]}" ] || certificates=("$bundle")
done
[ -z "${CA_BUNDLE:-}" ] || certificates=("$CA_BUNDLE")
grep -qs 'BEGIN CERTIFICATE' "${certificates[@]}" ||
  fail "no CA certificates found${CA_BUNDLE:+ in $CA_BUNDLE}: set CA_BUNDLE to a PEM file with the public CAs, or install ca-certificates"

is_dynamic() { [ "$(readelf -lW "$programs/$1" | grep -c INTERP)" != 0 ]; }
if [ -n "${BINARIES:-}" ]; then
  programs=$BINARIES
else
  programs=${CARGO_TARGET_DIR:-$root/target}/$([ "$profile" = dev ] && echo debug || echo "$profile")
  # Both packages at once: for one alone cargo chooses other features of shared libraries and builds them again.
  build() {
    RUSTC_WRAPPER=$root/images/rustc-static cargo build --locked --profile "$profile" -p quorate -p quorate-server --bins
  }
  build
  # cargo does not see the flags of the wrapper: a program that was linked without them needs a newer source.
  if is_dynamic quorate; then touch src/main.rs; fi
  if is_dynamic quorate-server; then touch crates/server/server/src/main.rs; fi
  build
fi

# The binaries of a release come with their notices.
notices=${NOTICES:-$programs/THIRD-PARTY-NOTICES}
if [ -z "${NOTICES:-}" ] && [ ! -f "$notices" ]; then
  notices=$context/THIRD-PARTY-NOTICES
  release/notices.sh > "$notices"
fi

rm -rf "$context"/{quorate,quorate-server,etcd}
for image in quorate quorate-server; do
  mkdir -p "$context/$image"/{etc,licenses,usr/local/bin}
  install -m 0644 LICENSE "$context/$image/licenses/"
  install -m 0644 "$notices" "$context/$image/licenses/THIRD-PARTY-NOTICES"
  install -m 0755 "$programs/$image" "$context/$image/usr/local/bin/"
  # strip knows only this machine's architecture, and the programs of a release do not need it.
  [ "$(readelf -SW "$programs/$image" | grep -c '\.debug_')" = 0 ] || strip -g "$context/$image/usr/local/bin/$image"
  if is_dynamic "$image"; then
    fail "$programs/$image is not static, and the image has no loader: build it with images/rustc-static"
  fi
  install -m 0644 images/passwd images/group images/nsswitch.conf "$context/$image/etc/"
done
for name in etcd etcdctl etcdutl; do ln -s quorate-server "$context/quorate-server/usr/local/bin/$name"; done
mkdir -p "$context/quorate-server/var/lib/etcd" "$context/quorate/etc/ssl/certs"
chmod 0777 "$context/quorate-server/var/lib/etcd"
cat "${certificates[@]}" > "$context/quorate/etc/ssl/certs/ca-certificates.crt"

# etcd's image also has the public CAs, /tmp and /var/etcd.
cp -a "$context/quorate-server" "$context/etcd"
cp -a "$context/quorate/etc/ssl" "$context/etcd/etc/"
install -d -m 0755 "$context/etcd"/var/{etcd,lib/etcd}
install -d -m 1777 "$context/etcd/tmp"
echo 'root:x:0:0:root:/:/nonexistent' >> "$context/etcd/etc/passwd"
echo 'root:x:0:' >> "$context/etcd/etc/group"
# Hard links, because scripts take one program out of the image with `docker cp`, which does not follow a symbolic link.
for name in etcd etcdctl etcdutl; do ln -f "$context"/etcd/usr/local/bin/{quorate-server,$name}; done
