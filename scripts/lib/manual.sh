#!/usr/bin/env bash
# usage: scripts/lib/manual.sh DIR
# Writes the manual as the packages have it: every page and the files that pages link to, in one directory.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib.sh"

case "${1:-}" in
-h | --help) sed -n '2,3s/^# //p' "$SELF" && exit 0 ;;
"" | -*) wrong_usage "name a directory" ;;
esac
(($# == 1)) || wrong_usage "unknown argument '$2'"
OUT="$(realpath -m "$1")"
cd "$ROOT"

# The name in the manual of each file of the repository.
declare -A NAMES=(
  [bench/README.md]=benchmarks.md
  [schema/README.md]=rpc.md
  [schema/examples/README.md]=example-clients.md
  [schema/javascript/README.md]=node-js.md
  [schema/python/README.md]=python.md
  [storage/FORMAT.md]=storage-format.md
  [wire/client/README.md]=rust.md
)
for file in README.md LICENSE node/docs/{,*/}*.* node/package/alerts.yml schema/*.capnp; do
  NAMES[$file]="${file##*/}"
done
NAMES[node/docs/README.md]=index.md # README.md is taken

# page FILE: prints it with its links changed to the names in the manual.
page() {
  local link target edits=()
  while read -r link; do
    target="$(realpath -m --relative-to=. "$(dirname "$1")/$link")"
    [[ -v "NAMES[$target]" ]] || die "$1 links to $target, which the manual lacks" "add it to NAMES, or drop the link"
    # The mark keeps a later edit off a link that is changed already.
    edits+=(-e "s|](${link//./\\.}\([#)]\)|](\x01${NAMES[$target]}\1|g")
  done < <(grep -oP '\]\(\K[^#:)]+(?=[#)])' "$1" | sort -u)
  sed "${edits[@]}" -e 's/\x01//g' "$1"
}

mkdir -p "$OUT"
for file in "${!NAMES[@]}"; do
  case "$file" in
  *.md) page "$file" ;;
  *) cat "$file" ;;
  esac >"$OUT/${NAMES[$file]}"
done
