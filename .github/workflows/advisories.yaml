# Checks Cargo.lock against the RustSec database. It also runs daily, because advisories appear without a commit.
name: Advisories
on:
  pull_request: {paths: [Cargo.lock, deny.toml]}
  schedule: [{cron: "43 0 * * *"}]
  workflow_call:
  workflow_dispatch:
permissions: {contents: read}
jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
    - uses: actions/checkout@v7
    - uses: EmbarkStudios/cargo-deny-action@v2
      with: {command: check advisories, rust-version: stable}
