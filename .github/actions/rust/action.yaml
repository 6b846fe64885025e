name: Install Rust
description: Installs the rust-version of Cargo.toml. Warnings are errors in CI, and the runner's newest Rust adds some with each release.
runs:
  using: composite
  steps:
  - shell: bash
    run: |
      version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
      rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
      rustup default "$version"
