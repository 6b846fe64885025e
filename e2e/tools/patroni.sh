#!/usr/bin/env bash
# Installs Patroni and the PostgreSQL of Debian or Ubuntu for the suite `consumers`. Needs root if a package is missing.
# patroni.sh DIR makes the virtual environment DIR/patroni, where the link `postgresql` points to PostgreSQL's binaries.
set -euo pipefail
dir=$(mkdir -p "${1:?usage: patroni.sh DIR}" && cd "$1" && pwd)

versions=$(dirname "$0")/python-versions.txt
# Patroni does not run as root, and an interpreter on PATH may be in root's home directory.
PYTHON=/usr/bin/python3

install() {
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@"
}
newest_initdb() { compgen -G '/usr/lib/postgresql/*/bin/initdb' | sort -V | tail -n 1; }

command -v openssl > /dev/null || install openssl
"$PYTHON" -c 'import ensurepip' 2> /dev/null || install python3-venv
if ! newest_initdb > /dev/null; then
  install postgresql-common
  # Without this setting, the package creates and starts a server.
  setting=/etc/postgresql-common/createcluster.d/quorate-e2e.conf
  mkdir -p "${setting%/*}"
  trap 'rm -f "$setting"' EXIT
  echo 'create_main_cluster = false' > "$setting"
  install postgresql
fi

if [ "$(cat "$dir/patroni/stamp" 2> /dev/null)" != "$(< "$versions")" ]; then
  "$PYTHON" -m venv --clear "$dir/patroni"
  "$dir/patroni/bin/pip" install --quiet --constraint "$versions" 'patroni[etcd3]' 'psycopg[binary]'
  cp "$versions" "$dir/patroni/stamp"
fi
ln -sfn "$(dirname "$(newest_initdb)")" "$dir/patroni/postgresql"
