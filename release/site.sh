#!/usr/bin/env bash
# Builds the manual into DIR/book with mdBook. The site has the layout of the repository, so that the links between pages stay valid.
#
#   release/site.sh DIR
set -euo pipefail
cd "$(dirname "$0")/.."
out=${1:?usage: release/site.sh DIR}
command -v mdbook > /dev/null || { echo "release/site.sh: install mdbook (cargo install --locked mdbook)" >&2; exit 1; }
rm -rf "$out/src"
mkdir -p "$out/src"
cp -r --parents ./*.md LICENSE docs config/samples config/tutorial charts/*/README.md charts/*/*values.yaml charts/quorate/monitoring "$out/src"
mv "$out/src/docs/SUMMARY.md" "$out/src"
sed -i -E 's#\]\(#](docs/#; s#docs/\.\./##' "$out/src/SUMMARY.md"
# mdBook writes README.md as index.html, but does not change the links to it.
find "$out/src" -name '*.md' ! -name SUMMARY.md -exec sed -i -E 's#(\]\([^):]*)README\.md#\1index.md#g' {} +
# The site has the table of contents on every page, and no index of a directory.
sed -i -E 's#\[([^]]*)\]\((docs/SUMMARY\.md|config/samples)\)#\1#g' "$out/src/README.md"
printf '[book]\ntitle = "Quorate"\n' > "$out/book.toml"
mdbook build "$out"
