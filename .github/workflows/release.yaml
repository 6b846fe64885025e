# Publishes the images, the chart and all files of release/build.sh for a tag such as v0.2.0.
# Repository settings: variable REGISTRY (host and path for images and chart), secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release
on:
  push: {tags: ["v*"]}
permissions: {contents: write}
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
    - run: release/plugin.sh files ${{ matrix.arch }}
    - name: The plugin starts
      if: matrix.arch == 'arm64'
      run: tar -xzf files/*.tar.gz && ./quorate-*-darwin-arm64/kubectl-quorate --help
    - uses: actions/upload-artifact@v7
      with: {name: "darwin-${{ matrix.arch }}", path: files}
  publish:
    needs: [advisories, build, macos]
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v7
    - uses: azure/setup-helm@v5
    - uses: actions/download-artifact@v8
    - name: Push images for both architectures, and the chart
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
        done
        helm push "X64/quorate-$version.tgz" "oci://$REGISTRY/charts"
        helm push "X64/etcd-$version.tgz" "oci://$REGISTRY/charts"
      env:
        REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
        REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
    - name: Create the release
      run: |
        mv ARM64/quorate-*-linux-arm64.tar.gz darwin-*/*.tar.gz X64/
        for image in quorate quorate-server; do mv "ARM64/$image-image.tar" "X64/$image-image-arm64.tar"; done
        release/index.sh X64 "${GITHUB_REF_NAME#v}"
        cd X64
        gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes -- *
      env:
        GH_TOKEN: ${{ github.token }}
        BASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
