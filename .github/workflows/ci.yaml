# Runs the stages of .ci/run in parallel, once the lints have passed.
name: CI
on:
  push: {branches: [main]}
  pull_request:
  workflow_call:
permissions: {contents: read}
concurrency:
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true
jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      matrix: {target: [lint, plugin-only]}
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - uses: Swatinem/rust-cache@v2
      with: {key: "${{ matrix.target }}", save-if: "${{ github.ref == 'refs/heads/main' }}"}
    - run: make ${{ matrix.target }}
  test:
    needs: lint
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix: {stage: [tests, simulators, integration, processes, kubernetes]}
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/suite
      with:
        name: ${{ matrix.stage }}
        run: .ci/run ${{ matrix.stage }}
        cache: true
        cache-tools: ${{ matrix.stage != 'tests' && matrix.stage != 'simulators' }}
