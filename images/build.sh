#!/usr/bin/env bash
# Builds both images from static binaries: DIR/quorate.tar is localhost/quorate:dev, DIR/quorate-server.tar localhost/quorate-server:dev.
#   images/build.sh [DIR]     default: target/images
# Environment:
#   PROFILE     cargo profile (default: dist; release builds sooner)
#   BINARIES    directory of static quorate and quorate-server, such as those of a release; nothing is compiled then. The images
#               get their architecture, amd64 or arm64, whatever this machine has
#   BUILDER     buildah, podman or docker (default: the first that is installed)
#   CA_BUNDLE   PEM file with the public authorities (default: Debian's package ca-certificates)
#   TAG         default: dev
# Fails if an image and images/contents.txt do not list the same files.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
out=$(mkdir -p "${1:-$root/target/images}" && cd "${1:-$root/target/images}" && pwd)
profile=${PROFILE:-dist}
tag=${TAG:-dev}

builder=${BUILDER:-}
if [ -z "$builder" ]; then
  for builder in buildah podman docker ''; do [ -z "$builder" ] || ! command -v "$builder" > /dev/null || break; done
fi
[ -n "$builder" ] || { echo "images/build.sh: install buildah, podman or docker, or name one in BUILDER" >&2; exit 1; }

cd "$root"
is_dynamic() { [ "$(readelf -lW "$programs/$1" | grep -c INTERP)" != 0 ]; }
if [ -n "${BINARIES:-}" ]; then
  programs=$BINARIES
else
  programs=${CARGO_TARGET_DIR:-$root/target}/$([ "$profile" = dev ] && echo debug || echo "$profile")
  # Both packages at once: for one alone cargo chooses other features of shared libraries and builds them again.
  build() { RUSTC_WRAPPER=$root/images/rustc-static cargo build --profile "$profile" -p quorate -p quorate-server --bins; }
  build
  # cargo does not see the flags of the wrapper: a program that was linked without them needs a newer source.
  if is_dynamic quorate; then touch src/main.rs; fi
  if is_dynamic quorate-server; then touch crates/server/src/main.rs; fi
  build
fi

platform_of() {
  case $(LC_ALL=C readelf -h "$programs/$1") in
    *X86-64*) echo linux/amd64 ;;
    *AArch64*) echo linux/arm64 ;;
    *) echo "images/build.sh: $programs/$1 is not a Linux program for amd64 or arm64" >&2; return 1 ;;
  esac
}

authorities=${CA_BUNDLE:-}
context=$out/context
rm -rf "$context"
for image in quorate quorate-server; do
  mkdir -p "$context/$image"/{etc,usr/local/bin}
  install -m 0755 "$programs/$image" "$context/$image/usr/local/bin/"
  # strip knows only this machine's architecture, and the programs of a release do not need it.
  [ "$(readelf -SW "$programs/$image" | grep -c '\.debug_')" = 0 ] || strip -g "$context/$image/usr/local/bin/$image"
  if is_dynamic "$image"; then
    echo "images/build.sh: $programs/$image is not static, and the image has no loader: build it with images/rustc-static" >&2
    exit 1
  fi
  install -m 0644 images/passwd images/group images/nsswitch.conf "$context/$image/etc/"
done
for name in etcd etcdctl etcdutl; do ln -s quorate-server "$context/quorate-server/usr/local/bin/$name"; done
mkdir -p "$context/quorate-server/var/lib/etcd" "$context/quorate/etc/ssl/certs"
chmod 0777 "$context/quorate-server/var/lib/etcd"
if [ -n "$authorities" ]; then
  install -m 0644 "$authorities" "$context/quorate/etc/ssl/certs/ca-certificates.crt"
else
  # Mozilla's authorities as Debian ships them, without those that this machine has added.
  ls /usr/share/ca-certificates/mozilla/*.crt > /dev/null ||
    { echo "images/build.sh: name a PEM file with the public authorities in CA_BUNDLE, or install ca-certificates" >&2; exit 1; }
  cat /usr/share/ca-certificates/mozilla/*.crt > "$context/quorate/etc/ssl/certs/ca-certificates.crt"
  chmod 0644 "$context/quorate/etc/ssl/certs/ca-certificates.crt"
fi

for image in quorate quorate-server; do
  name=localhost/$image:$tag
  rm -f "$out/$image.tar"
  platform=$(platform_of "$image")
  options=(-q --platform "$platform" --target "$image" -t "$name" -f Dockerfile "$context")
  case $builder in
    *buildah)
      "$builder" bud --isolation chroot --timestamp 0 "${options[@]}" > /dev/null
      "$builder" push -q "$name" "docker-archive:$out/$image.tar:$name"
      ;;
    *) "$builder" build "${options[@]}" > /dev/null && "$builder" save -o "$out/$image.tar" "$name" ;;
  esac
  listed=$(sed -n "s#^$image: ##p" images/contents.txt | sort)
  held=$(images/list-files.sh "$out/$image.tar")
  if [ "$listed" != "$held" ]; then
    echo "images/build.sh: $name does not hold what images/contents.txt lists (<: listed, >: held):" >&2
    diff <(echo "$listed") <(echo "$held") >&2 || true
    exit 1
  fi
  echo "$name ($platform): $(stat -c %s "$out/$image.tar" | numfmt --to=iec-i --suffix=B) in $out/$image.tar," \
    "the program $(stat -c %s "$context/$image/usr/local/bin/$image" | numfmt --to=iec-i --suffix=B), $(echo "$held" | wc -l) files"
done
