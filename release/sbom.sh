#!/usr/bin/env bash
# Prints a CycloneDX bill of materials of the static binaries that this machine builds.
#   release/sbom.sh
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(rustc --print host-tuple)
linked=$(release/crates.sh "$target")

# Scanners need the distribution's package version to know which fixes a glibc has.
if glibc=$(dpkg-query --show --showformat '${Version}' libc6-dev 2> /dev/null); then
  glibc_package=deb/$(sed -n 's/^ID=//p' /etc/os-release)/libc6
else
  glibc=$(getconf GNU_LIBC_VERSION | cut -d' ' -f2) glibc_package=generic/glibc
fi

cargo metadata --locked --format-version 1 --filter-platform "$target" |
  jq --arg linked $'\n'"$linked" --arg rust "$(rustc --version | cut -d' ' -f2)" --rawfile lock Cargo.lock \
    --arg glibc "$glibc" --arg glibc_package "$glibc_package" '
  def library($name; $version; $license; $package): "pkg:\($package)@\($version | @uri)" as $purl
    | {type: "library", $name, $version, $purl, "bom-ref": $purl, licenses: [{expression: $license}]};

  # The values of a package in the lock file are its name, version, source and checksum.
  INDEX($lock / "\n\n" | .[] | select(contains("checksum = ")) / "\""; "\(.[1])@\(.[3])") as $locked
  | INDEX(.packages[] | select("\n\(.name)|\(.version)|" | inside($linked)); .id) as $packages
  | ($packages | map_values(library(.name; .version; .license | gsub(" ?/ ?"; " OR "); "cargo/\(.name)")
      + {hashes: [{alg: "SHA-256", content: ($locked["\(.name)@\(.version)"][7] | values)}]})) as $crates
  | {
      bomFormat: "CycloneDX", specVersion: "1.5", version: 1,
      metadata: {component: ($crates[] | select(.name == "quorate") | .type = "application")},
      components: [
        ($crates[] | select(.name != "quorate")),
        library("rust-std"; $rust; "MIT OR Apache-2.0"; "generic/rust-std"),
        library("glibc"; $glibc; "LGPL-2.1-or-later"; $glibc_package)
      ],
      dependencies: [.resolve.nodes[] | select($crates[.id]) | {
        ref: $crates[.id].purl,
        dependsOn: [.deps[] | select(any(.dep_kinds[]; .kind == null)) | $crates[.pkg].purl | values]
      }]
    }'
