#!/usr/bin/env bash
# Prints the third-party notices of the binaries for TARGET (default: this machine).
#   release/notices.sh [TARGET]
# The script also runs on macOS and in the Dockerfile's builder stage, so it must work with Bash 3.2 and without jq.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
target=${1:-$(rustc --print host-tuple)}
rust_docs=$(rustc --print sysroot)/share/doc/rust

# The following functions print an outline: text, and the absolute paths of the files to insert.
existing() { for file in "$@"; do [ ! -f "$file" ] || echo "$file"; done; }

crates() {
  local manifests name version license repository manifest
  manifests=$(cargo metadata --locked --format-version 1 --filter-platform "$target" |
    grep -o '"manifest_path":"[^"]*' | cut -d'"' -f4)

  release/crates.sh "$target" | grep -v '^quorate[|-]' | while IFS='|' read -r name version license repository; do
    printf '\n=== %s %s\nLicense: %s\nSource: %s\n' "$name" "$version" "$license" "${repository:-its crate}"
    manifest=$(grep -m1 -F -e "/$name-$version/Cargo.toml" -e "/$name/Cargo.toml" <<< "$manifests")
    # Subdirectories count, because crates such as ring and zstd-sys bundle the code of others.
    find "${manifest%/*}" -name tests -prune -o -type f ! -name '*.rs' -print | sort |
      grep -iE '/((un)?licen[sc]e|copying|copyright|notice)[^/]*$' && continue

    echo 'The crate has no license file, so the standard text applies.'
    for name in ${license//[\/()]/ }; do existing "$rust_docs/licenses/$name.txt"; done
  done
}

standard_library() {
  printf '\n=== Rust standard library, %s\nLicense: MIT OR Apache-2.0\n' "$(rustc --version)"
  existing "$rust_docs/COPYRIGHT-library.html"
}

ported_code() {
  printf '\n=== Go sort, ported to Rust for the order of permissions\nLicense: BSD-3-Clause\n'
  echo 'Source: https://go.dev/src/sort/zsortinterface.go'
  echo "$PWD/release/licenses/go.txt"
}

# The paths are those of Debian and Ubuntu, and of Fedora.
system_libraries() {
  printf '\n=== %s, linked statically\nLicense: LGPL-2.1-or-later\n' "$(getconf GNU_LIBC_VERSION)"
  echo "Source: the glibc source package of $(sed -n 's/^PRETTY_NAME=//p' /etc/os-release)"
  echo 'To link with another glibc, run "make images" in the sources of Quorate on a system that has it.'
  existing /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1 /usr/share/licenses/glibc/*

  printf '\n=== libgcc, linked statically\nLicense: GPL-3.0-or-later WITH GCC-exception-3.1\n'
  existing "$rust_docs/licenses/GCC-exception-3.1.txt"

  printf '\n=== Mozilla CA certificates, in the operator image\nLicense: MPL-2.0\n'
  existing /usr/share/doc/ca-certificates/copyright
}

# Replaces each path with the text of its file, or with a reference if that text has been printed before.
insert_files() {
  awk '/^=== / { component = $2 " " $3 }
    !/^\// { print; next }
    {
      text = ""
      while ((getline line < $0) > 0) {
        if (/\.html$/) { gsub(/<[^>]*>/, "", line); if (line ~ /^ *$/) continue }
        text = text line "\n"
      }
      close($0)
      sub(/.*\//, "")
      if (text in first) { print "--- " $0 ": see " first[text]; next }
      first[text] = $0 " of " component
      printf "--- %s\n%s", $0, text
    }'
}

{
  echo "Quorate for $target contains the following third-party software."
  crates
  standard_library
  ported_code
  [[ $target = *-darwin ]] || system_libraries
} | insert_files
