#!/usr/bin/env bash
# Cross-compiles static, unoptimised arm64 binaries into target/arm64/aarch64-unknown-linux-gnu/debug.
#   arm64.sh DIR
# It uses your Rust if that has the target. Otherwise it unpacks Debian's compiler into DIR, without installing it.
set -euo pipefail
dir=$(mkdir -p "${1:?usage: arm64.sh DIR}/rust-arm64" && cd "$1/rust-arm64" && pwd)
cd "$(dirname "$0")/../.."
target=aarch64-unknown-linux-gnu
e2e/tools/packages.sh aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu qemu-aarch64:qemu-user \
  /usr/aarch64-linux-gnu/lib/libc.a:libc6-dev-arm64-cross

unpack_debian_rust() (
  # With its own package lists, so that the machine does not get a second architecture.
  options=(-o "Dir::State::Lists=$dir/apt" -o "Dir::Cache=$dir/apt" -o 'APT::Architectures=amd64,arm64')
  dependency() { apt-cache "${options[@]}" depends "$1" | grep -oP "Depends: \\K$2\\S*"; } # package prefix
  mkdir -p "$dir/apt/partial" && cd "$dir/apt"
  apt-get "${options[@]}" update -qq
  std=$(dependency libstd-rust-web-dev libstd-rust) ||
    { echo "arm64.sh: this system has no rustc-web: run rustup target add $target" >&2; exit 1; }

  # shellcheck disable=SC2046 # some versions link LLVM statically
  apt-get "${options[@]}" download -qq rustc-web {"$std",libstd-rust-web-dev}:{amd64,arm64} $(dependency "$std" libllvm)
  for package in *.deb; do dpkg-deb --extract "$package" "$dir"; done
  rm -r "$dir/apt"
)

if [ ! -d "$(rustc --print target-libdir --target $target)" ]; then
  export RUSTC=$dir/usr/bin/rustc LD_LIBRARY_PATH=$dir/usr/lib/x86_64-linux-gnu
  [ -x "$RUSTC" ] || unpack_debian_rust
fi
export RUSTC_WRAPPER=$PWD/images/rustc-static CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
unset RUSTC_WORKSPACE_WRAPPER
cargo build --locked --target $target --target-dir target/arm64 -p quorate -p quorate-server --bins
