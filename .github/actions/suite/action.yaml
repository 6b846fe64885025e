name: Run a suite
description: Runs a command as root, with Rust, Go and micromamba, and uploads its logs if it fails.
inputs:
  name: {description: Names the logs and the caches., required: true}
  run: {description: The command., required: true}
  cache: {description: Whether to cache compiled dependencies., default: "false"}
  cache-tools: {description: Whether to cache the outside tools of .ci/run., default: "false"}
runs:
  using: composite
  steps:
  # GitHub guarantees 14 GB, which the build, the tools and the images of three nodes exceed.
  - name: Free disk space
    shell: bash
    run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache/CodeQL
  - uses: ./.github/actions/rust
  - uses: actions/setup-go@v7
    with: {go-version: stable, cache: false}
  # Kubernetes, Helm and the stores then come from conda-forge, and are not compiled.
  - uses: mamba-org/setup-micromamba@v2
  - uses: Swatinem/rust-cache@v2
    if: inputs.cache == 'true'
    with: {shared-key: "${{ inputs.name }}", save-if: "${{ github.ref == 'refs/heads/main' }}"}
  - uses: actions/cache@v5
    if: inputs.cache-tools == 'true'
    with:
      # Tests read fixtures from etcd's modules.
      path: |
        ~/.cache/quorate/e2e-tools
        ~/go/pkg/mod/go.etcd.io
      key: tools-${{ runner.arch }}-${{ hashFiles('e2e/tools/**', '.ci/run') }}
  # sudo replaces PATH, whatever it is told to preserve.
  - shell: bash
    run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash -ec "$COMMAND"
    env: {COMMAND: "${{ inputs.run }}"}
  - name: Give the files back to the runner, which saves them
    if: always()
    shell: bash
    run: |
      for path in target ~/.cargo ~/.cache ~/go; do
        [ ! -e "$path" ] || sudo chown -R "$USER" "$path"
      done
  - name: Collect the logs
    if: failure() || cancelled()
    shell: bash
    run: |
      mkdir -p target/ci-logs
      for path in /tmp/quorate-kube/{log,failed-*.txt} target/kubernetes-tests/*.log; do
        [ ! -e "$path" ] || sudo cp -r "$path" target/ci-logs
      done
      sudo chown -R "$USER" target/ci-logs
  - uses: actions/upload-artifact@v7
    if: failure() || cancelled()
    with:
      name: logs-${{ inputs.name }}-${{ runner.arch }}-${{ github.run_attempt }}
      path: target/ci-logs
      retention-days: 14
      if-no-files-found: ignore
