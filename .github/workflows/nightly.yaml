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
    - uses: ./.github/actions/rust
    # MinIO and SeaweedFS come from conda-forge.
    - uses: mamba-org/setup-micromamba@v2
      if: matrix.suite == 'store-contract'
    - uses: actions/setup-go@v7
      with: {go-version: stable, cache: false}
    - run: sudo env "PATH=$PATH" "HOME=$HOME" make test-all SUITES=${{ matrix.suite }}
