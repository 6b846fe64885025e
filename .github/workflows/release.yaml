# Publishes and signs the images, the charts and the release files for a tag such as v0.2.0.
# A manual run is a rehearsal: it builds and tests everything, and publishes nothing.
# The path of this file is part of the signing identity that users verify (docs/install.md), so do not rename it.
# Repository settings: variable REGISTRY (host and path for images and chart), secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release
on:
  push: {tags: ["v*"]}
  workflow_dispatch:
permissions: {contents: read}
# An explicit shell enables pipefail.
defaults: {run: {shell: bash}}
env:
  REGISTRY: ${{ vars.REGISTRY }}
jobs:
  settings:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v7
    - name: The tag is the version of the workspace
      if: github.ref_type == 'tag'
      run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
    - name: The registry accepts the credentials
      if: github.event_name == 'push' || env.REGISTRY != ''
      run: |
        : "${REGISTRY:?set this repository variable}" "${REGISTRY_USER:?set this secret}"
        docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_PASSWORD"
      env:
        REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
        REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
  advisories:
    uses: ./.github/workflows/advisories.yaml
  ci:
    needs: settings
    uses: ./.github/workflows/ci.yaml
  build:
    needs: settings
    strategy:
      matrix:
        include:
        - {runner: ubuntu-24.04, parts: demo plugin images helm4 helm3}
        - {runner: ubuntu-24.04-arm, parts: demo plugin images}
    runs-on: ${{ matrix.runner }}
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/suite
      with: {name: release, run: "make e2e-release PARTS='${{ matrix.parts }}'"}
      env:
        REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
        SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
    - uses: actions/upload-artifact@v7
      with: {name: "${{ runner.arch }}", path: target/release-files}
  macos:
    needs: settings
    strategy:
      matrix: {arch: [arm64, amd64]}
    runs-on: macos-15
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - run: release/plugin.sh files ${{ matrix.arch }}
    - name: The plugin starts
      if: matrix.arch == 'arm64'
      run: tar -xzf files/*.tar.gz -C "$RUNNER_TEMP" --strip-components=1 && "$RUNNER_TEMP/quorate" --help
    - uses: actions/upload-artifact@v7
      with: {name: "darwin-${{ matrix.arch }}", path: files}
  collect:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v7
    - uses: actions/download-artifact@v8
    - name: Merge the files of all platforms
      run: |
        mv ARM64/quorate-*-linux-arm64.tar.gz darwin-*/*.tar.gz X64/
        mv ARM64/sbom.cdx.json X64/sbom-arm64.cdx.json
        for image in quorate quorate-server etcd; do mv "ARM64/$image-image.tar" "X64/$image-image-arm64.tar"; done
        release/index.sh X64 "$(sed -n 's/^  version: v//p' X64/quorate.krew.yaml)"
      env:
        BASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
    - uses: actions/upload-artifact@v7
      with: {name: release, path: X64}
  publish:
    if: github.event_name == 'push'
    needs: [advisories, ci, collect]
    runs-on: ubuntu-24.04
    # cosign exchanges the OIDC token for a short-lived signing certificate.
    permissions: {contents: write, id-token: write}
    steps:
    - uses: azure/setup-helm@v5
      with: {version: v4.2.0}
    - uses: sigstore/cosign-installer@v4.1.2
    - uses: actions/download-artifact@v8
      with: {name: release}
    - name: Push and sign the images and the charts
      run: |
        version=${GITHUB_REF_NAME#v}
        docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_PASSWORD"
        for image in quorate quorate-server etcd; do
          name=$(tar -xOf "$image-image.tar" manifest.json | jq -er '.[0].RepoTags[0]')
          for arch in -amd64 -arm64; do
            docker load -i "$image-image${arch#-amd64}.tar"
            docker tag "$name" "$name$arch"
            docker push "$name$arch"
          done
          docker buildx imagetools create -t "$name" "$name-amd64" "$name-arm64"
          digest=$(docker buildx imagetools inspect "$name" --format '{{json .Manifest}}' | jq -er .digest)
          cosign sign --yes --recursive "$REGISTRY/$image@$digest"
        done
        for chart in quorate etcd; do
          helm push "$chart-$version.tgz" "oci://$REGISTRY/charts" 2>&1 | tee "$RUNNER_TEMP/push.log"
          digest=$(grep -oP '^Digest: \Ksha256:[0-9a-f]{64}' "$RUNNER_TEMP/push.log")
          cosign sign --yes "$REGISTRY/charts/$chart@$digest"
        done
      env:
        REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
        REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
    - name: Sign the files and create the release
      run: |
        cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
        cosign verify-blob --bundle SHA256SUMS.sigstore.json SHA256SUMS \
          --certificate-identity "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/.github/workflows/release.yaml@$GITHUB_REF" \
          --certificate-oidc-issuer https://token.actions.githubusercontent.com
        options=(--repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes)
        [[ $GITHUB_REF_NAME != *-* ]] || options+=(--prerelease)
        gh release create "$GITHUB_REF_NAME" "${options[@]}" -- *
      env:
        GH_TOKEN: ${{ github.token }}
