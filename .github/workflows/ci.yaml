name: CI
on:
  push: {branches: [main]}
  pull_request:
permissions: {contents: read}
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - uses: actions/setup-go@v7
      with: {go-version: stable, cache: false}
    # sudo replaces PATH, whatever it is told to preserve.
    - run: sudo env "PATH=$PATH" "HOME=$HOME" .ci/run
  plugin:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - run: make plugin-only
