#!/usr/bin/env bash
# usage: scripts/lib/notices.sh DIR
# Writes DIR/NOTICES: the licences of every crate that Cargo.lock links into narad or narad-bench, and of what they bundle.
set -Eeuo pipefail
shopt -s inherit_errexit
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib.sh"

case "${1:-}" in
-h | --help) sed -n '2,3s/^# //p' "$SELF" && exit 0 ;;
"" | -*) wrong_usage "name a directory" ;;
esac
(($# == 1)) || wrong_usage "unknown argument '$2'"
OUT="$(realpath -m "$1")"

# Prints a line for each linked crate: name, version, licence, directory and authors, apart by tabs.
# cargo tree selects them, because cargo metadata merges the features of the whole workspace.
crates() {
  local linked
  linked="$(cargo tree --locked -p narad -p narad-bench --edges normal,no-proc-macro --prefix none --format '{p}' | cut -d' ' -f1,2)"
  cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
    jq -r --arg linked "$linked" '($linked | split("\n")) as $linked
      | .packages[] | select(.source and ("\(.name) v\(.version)" | IN($linked[])))
      | [.name, .version, .license // "see its files", (.manifest_path | rtrimstr("/Cargo.toml")), (.authors | join(", "))]
      | join("\t")' | LC_ALL=C sort
}

# liburing's COPYING files are the GPL alternatives to its LICENSE, which is MIT. UFL.txt is the licence of the
# font in the plots.
licence_files() {
  find "$1" -type f -iregex '.*/\(licen[cs]e\|unlicense\|copying\|copyright\|notice\|ufl\.txt\)[^/]*' ! -name '*.rs' \
    ! -path '*/liburing/COPYING*' ! -path '*/debian/*' -printf '%P\n' | LC_ALL=C sort
}

# text TITLE FILE CRATE: a text that several crates share is printed once.
declare -A SEEN=()
text() {
  local sum
  sum="$(sha256sum <"$2")"
  printf '\n-- %s%s\n' "$1" "${SEEN[$sum]:-}"
  [[ -v "SEEN[$sum]" ]] || { cat "$2" && SEEN[$sum]=": as $1 of $3"; }
}

# standard_text NAME LICENCE AUTHORS: for a crate that is published without a licence file of its own.
standard_text() {
  printf '\nCopyright %s\n' "${3:-the authors of $1}"
  case "$2" in
  Apache-2.0 | "(MIT OR Apache-2.0) AND "* | "MIT OR Apache-2.0" | "Apache-2.0 OR MIT") text Apache-2.0 LICENSE "$1" ;;
  MIT) text MIT node/package/MIT.txt "$1" ;;
  *) die "$1 has no licence file, and there is no standard text for $2" "add one to standard_text" ;;
  esac
}

notices() {
  local all name version licence dir authors files file
  all="$(crates)"
  cat node/package/NOTICES.head
  while IFS=$'\t' read -r name version licence dir authors; do
    printf '\n==== %s %s: %s\n' "$name" "$version" "$licence"
    files="$(licence_files "$dir")"
    grep -qE '^[^/]+$' <<<"$files" || standard_text "$name" "$licence" "$authors"
    while read -r file; do
      [[ -z "$file" ]] || text "$file" "$dir/$file" "$name $version"
    done <<<"$files"
  done <<<"$all"
}

cd "$ROOT"
ensure_packages jq=jq
# shellcheck disable=SC2119
ensure_rust
mkdir -p "$OUT"
notices >"$OUT/NOTICES"
RUST_NOTICES="$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html"
if [[ -f "$RUST_NOTICES" ]]; then
  install -m644 "$RUST_NOTICES" "$OUT/NOTICES-rust.html"
else
  say "this toolchain lacks $RUST_NOTICES, so NOTICES-rust.html is left out"
fi
