#!/usr/bin/env bash
# Builds the images from a fresh clone with the Dockerfile's builder stage, and runs them. The base image is assembled from the Rust
# toolchain and the Debian packages of this machine, so no registry is needed. Needs root and buildah.
#   e2e/dockerfile.sh [BUILDAH-FLAG...]     PROFILE selects the cargo profile (default: dev)
set -euo pipefail
cd "$(dirname "$0")/.."
work=$(mktemp -d)
buildah() { command buildah --root "$work/storage" --runroot "$work/run" "$@"; }
trap 'buildah rm --all > /dev/null; umount "$work/storage/overlay" 2> /dev/null || true; rm -rf "$work"' EXIT
export BUILDAH_ISOLATION=chroot
cargo_home=${CARGO_HOME:-$HOME/.cargo}
sysroot=$(rustc --print sysroot)

echo "assembling the base image"
base=$(buildah from scratch)
files=$(buildah mount "$base")
mkdir -p "$files"/{usr/{bin,sbin,lib,lib64},tmp}
ln -s usr/{bin,sbin,lib,lib64} "$files/"
packages=$(apt-cache depends --recurse --installed --important bash dash coreutils grep sed mawk findutils \
  base-files libc-bin gcc libc6-dev ca-certificates | grep '^[a-z]')
# shellcheck disable=SC2086 # several packages, of which some alternatives are not installed
{ dpkg --listfiles $packages 2> /dev/null || true; } | while read -r file; do [ ! -f "$file" ] || echo "${file#/}"; done |
  tar -C / -cf - -T - "${sysroot#/}"/{bin,lib} | tar -C "$files" -xf - --keep-directory-symlink
ln -sf mawk "$files/usr/bin/awk"
ln -sf gcc "$files/usr/bin/cc"
buildah config --env "PATH=$sysroot/bin:/usr/bin" --env "CARGO_HOME=$cargo_home" --env CARGO_NET_OFFLINE=true \
  --env CARGO_INCREMENTAL=0 --env CARGO_PROFILE_DEV_DEBUG=false "$base"
buildah commit --quiet --rm "$base" localhost/toolchain > /dev/null

git clone --quiet . "$work/clone"
cargo fetch --quiet --locked --target "$(rustc --print host-tuple)"
mkdir "$work/target"
for image in quorate quorate-server etcd; do
  # The operator is the default target.
  target=()
  [ "$image" = quorate ] || target=(--target "$image")
  buildah bud --layers --build-arg BUILDER_IMAGE=localhost/toolchain --build-arg "PROFILE=${PROFILE:-dev}" "${target[@]}" "$@" \
    --volume "$cargo_home:$cargo_home" --volume "$work/target:/src/target" -t "localhost/$image" "$work/clone"
  buildah push --quiet "localhost/$image" "docker-archive:$work/$image.tar"
  diff <(sed -n "s#^$image: ##p" images/contents.txt | sort) <(images/list-files.sh "$work/$image.tar")
  buildah run "$(buildah from "localhost/$image")" "/usr/local/bin/$image" --version
done
echo "dockerfile: 3 passed, 0 failed"
