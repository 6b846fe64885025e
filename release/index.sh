#!/usr/bin/env bash
# Writes DIR/quorate.krew.yaml, with one platform for each archive in DIR, and DIR/SHA256SUMS.
#
#   release/index.sh DIR VERSION
# Environment:
#   BASE_URL   where the files will be downloaded from
set -euo pipefail
shopt -s failglob
version=${2:?usage: release/index.sh DIR VERSION}
cd "$1"
archives=("quorate-$version"-*-*.tar.gz)

cat > quorate.krew.yaml << END
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: quorate
spec:
  version: v$version
  shortDescription: Inspect and maintain etcd clusters
  description: |
    Shows the state of etcd clusters that the Quorate operator runs, explains what happens next, checks any etcd against
    the recommendations for Kubernetes, and requests backups, restores and maintenance.
  platforms:
END
for archive in "${archives[@]}"; do
  name=${archive%.tar.gz}
  platform=${name#"quorate-$version-"}
  checksum=$(sha256sum "$archive" | cut -d' ' -f1)
  cat >> quorate.krew.yaml << END
  - selector:
      matchLabels: {os: ${platform%-*}, arch: ${platform#*-}}
    uri: ${BASE_URL:-https://example.com}/$archive
    sha256: $checksum
    files:
    - {from: "$name/quorate", to: .}
    - {from: "$name/LICENSE", to: .}
    - {from: "$name/THIRD-PARTY-NOTICES", to: .}
    bin: quorate
END
done

rm -f SHA256SUMS
sha256sum -- * > SHA256SUMS
