#!/usr/bin/env bash
# Generates certificates.pem: certificates and keys for the tests, each after its name.
set -euo pipefail
cd "$(dirname "$0")"
dir=$(mktemp -d)
trap 'rm -r "$dir"' EXIT
names=subjectAltName=DNS:localhost,IP:127.0.0.1

key() { # name [curve]
  openssl ecparam -name "${2:-prime256v1}" -genkey -noout -out "$dir/$1.key"
}
self_signed() { # name days option...
  local name=$1 days=$2
  shift 2
  openssl req -x509 -key "$dir/$name.key" -subj "/CN=$name" -days "$days" -out "$dir/$name.pem" "$@"
}
issued() { # name issuer extensions [hash]
  key "$1"
  openssl req -new -key "$dir/$1.key" -subj "/CN=$1" -out "$dir/$1.csr"
  openssl x509 -req -in "$dir/$1.csr" -CA "$dir/$2.pem" -CAkey "$dir/$2.key" -days 36500 -out "$dir/$1.pem" \
    "-${4:-sha256}" ${3:+-extfile <(printf '%b' "$3")} 2> /dev/null
}

key ca && self_signed ca 36500
issued ordinary ca "$names"
issued sha512 ca "$names" sha512
key p384 secp384r1 && self_signed p384 36500 -sha512
issued by-p384 p384 "$names" sha512
# The result of `openssl req -x509` without further options: a CA certificate.
key self-signed secp521r1 && self_signed self-signed 36500 -addext $names
issued by-self-signed self-signed "$names"
issued ca-leaf ca "basicConstraints=CA:TRUE\n$names"
# Without extensions.
issued version-1 ca
issued client-only ca "extendedKeyUsage=clientAuth\n$names"
issued critical ca "1.2.3.4=critical,ASN1:NULL\nbasicConstraints=CA:TRUE\n$names"
# Trusted, but not an authority.
key pinned && self_signed pinned 36500 -addext basicConstraints=critical,CA:FALSE -addext $names
issued by-pinned pinned "$names"
key expired && openssl req -new -key "$dir/expired.key" -subj /CN=expired -out "$dir/expired.csr"
openssl x509 -req -in "$dir/expired.csr" -signkey "$dir/expired.key" -days -1 -out "$dir/expired.pem" \
  -extfile <(printf 'basicConstraints=CA:TRUE\n%s' "$names") 2> /dev/null
issued by-expired expired "$names"
key limited && self_signed limited 36500 -addext basicConstraints=critical,CA:TRUE,pathlen:0
issued below-limited limited "basicConstraints=CA:TRUE"
issued too-deep below-limited "$names"
key restricted && self_signed restricted 36500 -addext "nameConstraints=permitted;DNS:example.com"
issued by-restricted restricted "basicConstraints=CA:TRUE\n$names"
key names && openssl req -x509 -key "$dir/names.key" -subj "/CN=first/O=quorate/CN=last" -days 36500 -out "$dir/names.pem"

for file in "$dir"/*.pem; do
  name=$(basename "$file" .pem)
  echo "$name"
  cat "$file"
  case $name in ordinary | self-signed | ca-leaf | version-1) cat "$dir/$name.key" ;; esac
done > certificates.pem
