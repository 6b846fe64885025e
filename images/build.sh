#!/usr/bin/env bash
# Builds the images from static binaries: DIR/quorate.tar is localhost/quorate:dev, DIR/quorate-server.tar localhost/quorate-server:dev,
# and DIR/etcd.tar is localhost/etcd with the tag that images/etcd-tag.sh prints.
#   images/build.sh [DIR]     default: target/images
# Environment:
#   PROFILE     cargo profile (default: dist; mixed builds sooner; dev is unoptimised). It becomes the label
#               dev.quorate.profile
#   BINARIES    directory of static quorate and quorate-server, such as those of a release; nothing is compiled then. The images
#               get their architecture, amd64 or arm64, whatever this machine has
#   BUILDER     buildah, podman or docker (default: the first that is installed)
#   CA_BUNDLE   PEM file with the public CAs (default: those of this machine)
#   NOTICES     file with the third-party notices (default: the one in BINARIES, or the output of release/notices.sh)
#   TAG         default: dev
#   IMAGE_PATH  registry and path in the image names (default: localhost)
#   REPOSITORY_URL  for the label org.opencontainers.image.source
# Fails if an image and images/contents.txt do not list the same files.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
out=$(mkdir -p "${1:-$root/target/images}" && cd "${1:-$root/target/images}" && pwd)
tag=${TAG:-dev}

builder=${BUILDER:-}
if [ -z "$builder" ]; then
  for builder in buildah podman docker ''; do [ -z "$builder" ] || ! command -v "$builder" > /dev/null || break; done
fi
[ -n "$builder" ] || { echo "images/build.sh: install buildah, podman or docker, or name one in BUILDER" >&2; exit 1; }

cd "$root"
context=$out/context
images/assemble.sh "$context"

platform_of() {
  case $(LC_ALL=C readelf -h "$context/$1/usr/local/bin/$1") in
    *X86-64*) echo linux/amd64 ;;
    *AArch64*) echo linux/arm64 ;;
    *) echo "images/build.sh: $1 is not a Linux binary for amd64 or arm64" >&2; return 1 ;;
  esac
}

[ -z "${BINARIES:-}" ] || PROFILE=${PROFILE:-unknown}
oci=org.opencontainers.image
labels=(--build-arg "PROFILE=${PROFILE:-dist}" --label "$oci.version=$tag")
if revision=$(git rev-parse HEAD 2> /dev/null); then labels+=(--label "$oci.revision=$revision"); fi
[ -z "${REPOSITORY_URL:-}" ] || labels+=(--label "$oci.source=$REPOSITORY_URL")

for image in quorate quorate-server etcd; do
  name=${IMAGE_PATH:-localhost}/$image:$tag
  [ "$image" != etcd ] || name=${name%:*}:$(images/etcd-tag.sh "$tag")
  rm -f "$out/$image.tar"
  platform=$(platform_of "$image")
  options=(-q --platform "$platform" --build-arg FILES_FROM=prebuilt --target "$image" "${labels[@]}"
    -t "$name" -f Dockerfile "$context")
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
[ "${PROFILE:-}" != dev ] || echo "These images are unoptimised. For production and benchmarks, run: make images"
