# Publishes and signs the images, the charts and the release files for a tag such as v0.2.0.
# The path of this file is part of the signing identity that users verify (docs/install.md), so do not rename it.
# Repository settings: variable REGISTRY (host and path for images and chart), secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}
# An explicit shell enables pipefail.
defaults: {run: {shell: bash}}
env:
  REGISTRY: ${{ vars.REGISTRY }}
jobs:
  advisories:
    uses: ./.github/workflows/advisories.yaml
  build:
    strategy:
      matrix: {runner: [ubuntu-24.04, ubuntu-24.04-arm]}
    runs-on: ${{ matrix.runner }}
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - uses: azure/setup-helm@v5
    - name: The tag is the version of the workspace
      run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
    - run: release/build.sh files
      env:
        BUILDER: docker
        SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
    - uses: actions/upload-artifact@v7
      with: {name: "${{ runner.arch }}", path: files}
  macos:
    strategy:
      matrix: {arch: [arm64, amd64]}
    runs-on: macos-15
    steps:
    - uses: actions/checkout@v7
    - uses: ./.github/actions/rust
    - run: release/plugin.sh files ${{ matrix.arch }}
    - name: The plugin starts
      if: matrix.arch == 'arm64'
      run: tar -xzf files/*.tar.gz -C files --strip-components=1 && files/kubectl-quorate --help
    - uses: actions/upload-artifact@v7
      with: {name: "darwin-${{ matrix.arch }}", path: files}
  publish:
    needs: [advisories, build, macos]
    runs-on: ubuntu-24.04
    # cosign exchanges the OIDC token for a short-lived signing certificate.
    permissions: {contents: write, id-token: write}
    steps:
    - uses: actions/checkout@v7
    - uses: azure/setup-helm@v5
    - uses: sigstore/cosign-installer@v4.1.2
    - uses: actions/download-artifact@v8
    - name: Push and sign the images and the charts
      run: |
        version=${GITHUB_REF_NAME#v}
        docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_PASSWORD"
        for image in quorate quorate-server; do
          for arch in X64 ARM64; do
            docker load -i "$arch/$image-image.tar"
            docker tag "localhost/$image:$version" "$REGISTRY/$image:$version-$arch"
            docker push "$REGISTRY/$image:$version-$arch"
          done
          docker buildx imagetools create -t "$REGISTRY/$image:$version" "$REGISTRY/$image:$version-X64" "$REGISTRY/$image:$version-ARM64"
          digest=$(docker buildx imagetools inspect "$REGISTRY/$image:$version" --format '{{json .Manifest}}' | jq -er .digest)
          cosign sign --yes --recursive "$REGISTRY/$image@$digest"
        done
        for chart in quorate etcd; do
          helm push "X64/$chart-$version.tgz" "oci://$REGISTRY/charts" 2>&1 | tee push.log
          digest=$(grep -oP '^Digest: \Ksha256:[0-9a-f]{64}' push.log)
          cosign sign --yes "$REGISTRY/charts/$chart@$digest"
        done
      env:
        REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
        REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
    - name: Sign the files and create the release
      run: |
        mv ARM64/quorate-*-linux-arm64.tar.gz darwin-*/*.tar.gz X64/
        for image in quorate quorate-server; do mv "ARM64/$image-image.tar" "X64/$image-image-arm64.tar"; done
        release/index.sh X64 "${GITHUB_REF_NAME#v}"
        cd X64
        cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
        cosign verify-blob --bundle SHA256SUMS.sigstore.json SHA256SUMS \
          --certificate-identity "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/.github/workflows/release.yaml@$GITHUB_REF" \
          --certificate-oidc-issuer https://token.actions.githubusercontent.com
        gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes -- *
      env:
        GH_TOKEN: ${{ github.token }}
        BASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
