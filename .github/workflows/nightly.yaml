# Runs the parts of `make test-all` as separate jobs, because together they take longer than a job may.
name: Nightly
on:
  schedule: [{cron: "17 1 * * *"}]
  workflow_dispatch:
permissions: {contents: read}
jobs:
  list:
    runs-on: ubuntu-24.04
    outputs: {suites: "${{ steps.list.outputs.suites }}"}
    steps:
    - uses: actions/checkout@v7
    - id: list
      run: echo "suites=$(make -s list-suites | jq -Rc 'split(" ")')" >> "$GITHUB_OUTPUT"
  test:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix: {suite: "${{ fromJSON(needs.list.outputs.suites) }}"}
    steps:
    - uses: actions/checkout@v7
      # e2e-upgrade, clients and overload build an earlier commit.
      with: {fetch-depth: 0}
    - uses: ./.github/actions/rust
      if: matrix.suite == 'e2e-arm64'
    - run: rustup target add aarch64-unknown-linux-gnu
      if: matrix.suite == 'e2e-arm64'
    - uses: actions/cache@v5
      if: matrix.suite == 'e2e-upgrade' || matrix.suite == 'clients'
      with: {path: target/e2e-tools/release-*, key: "previous-${{ hashFiles('release/previous', 'e2e/tools/prev*') }}"}
    # Without build caches, which would evict those of pull requests.
    - uses: ./.github/actions/suite
      with: {name: "${{ matrix.suite }}", run: "make test-all SUITES=${{ matrix.suite }}"}
