#!/usr/bin/env bash
# Installs the Debian or Ubuntu packages that the Kubernetes nodes and the tests need, as far as they are missing.
#   packages.sh [FILE-OR-COMMAND:PACKAGE...]     further packages
set -euo pipefail
required=(containerd:containerd runc:runc /usr/lib/cni/bridge:containernetworking-plugins buildah:buildah nft:nftables ip:iproute2
  iptables:iptables ipset:ipset jq:jq
  curl:curl gcc:gcc make:make openssl:openssl strace:strace mkfs.ext4:e2fsprogs /usr/share/doc/busybox-static:busybox-static "$@")
command -v chromium-browser google-chrome > /dev/null || required+=(chromium:chromium)
missing=()
for entry in "${required[@]}"; do
  [ -e "${entry%:*}" ] || command -v "${entry%:*}" > /dev/null || missing+=("${entry#*:}")
done
[ ${#missing[@]} != 0 ] || exit 0
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}"
