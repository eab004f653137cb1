#!/usr/bin/env bash
# usage: scripts/lib/unused-dependencies.sh
# Fails if a crate lists a dependency that its sources do not name, or the workspace lists one that no crate takes.
# Uses in tests/ and examples/ count only for [dev-dependencies]. It compiles nothing, so a crate lists the
# dependencies of its generated code in `package.metadata.used-by-generated-code`.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib.sh"

case "${1:-}" in
"") ;;
-h | --help) sed -n '2,5s/^# //p' "$SELF" && exit 0 ;;
*) wrong_usage "unknown argument '$1'" ;;
esac

files() { git ls-files --cached --others --exclude-standard -- "$@"; }

# dependencies MANIFEST: prints a line for each dependency: its kind, its name and the crate's build script.
dependencies() {
  cargo metadata --format-version 1 --no-deps --offline --manifest-path "$1" | jq -r --arg manifest "$ROOT/$1" '
    .packages[] | select(.manifest_path == $manifest) | . as $crate
    | [.targets[] | select(.kind == ["custom-build"]).src_path][0] as $build
    | .dependencies[] | select(.name != $crate.name)
    | select(.kind != null or (.name | IN($crate.metadata["used-by-generated-code"][]?) | not))
    | "\(.kind // "normal") \(.rename // .name) \($build // "")"'
}

# sources DIR KIND BUILD_SCRIPT: the files that may use a dependency of that kind.
sources() {
  local inner patterns=("$1/*.rs" ":!$1/build.rs")
  [[ "$2" != build ]] || { printf '%s\n' "$3" && return; }
  [[ "$2" == dev ]] || patterns+=(":!$1/tests" ":!$1/examples")
  for inner in $(files "$1/*/Cargo.toml"); do patterns+=(":!${inner%/*}"); done
  files "${patterns[@]}"
}

# code: prints the files named on standard input and their `#[path]` modules, without lines of comment.
code() {
  local all=() file module
  while read -r file; do [[ ! -f "$file" ]] || all+=("$file"); done
  ((${#all[@]})) || return 0
  while IFS=: read -r file module; do
    all+=("${file%/*}/$(cut -d'"' -f2 <<<"$module")")
  done < <(grep -H '^#\[path = ' "${all[@]}")
  grep -hvE '^\s*//' "${all[@]}"
}

cd "$ROOT"
ensure_packages git=git jq=jq
# shellcheck disable=SC2119
ensure_rust
unused=0
mapfile -t manifests < <(files '*/Cargo.toml')
for manifest in "${manifests[@]}"; do
  listed="$(dependencies "$manifest")"
  declare -A text=()
  while read -r kind name build_script; do
    [[ -n "$name" ]] || continue
    [[ -v "text[$kind]" ]] || text[$kind]="$(sources "${manifest%/*}" "$kind" "$build_script" | code)"
    grep -qE "(^|[^[:alnum:]_:])(::)?${name//-/_}::|use (::)?${name//-/_}( as |;)" <<<"${text[$kind]}" && continue
    say "$manifest: the $kind dependency $name is not used"
    unused=$((unused + 1))
  done <<<"$listed"
done
for name in $(sed -n '/^\[workspace.dependencies]/,/^\[/s/^\([[:alnum:]_-]\+\).*/\1/p' Cargo.toml); do
  grep -qE "^$name(\.| *=.*)workspace *= *true" "${manifests[@]}" && continue
  say "Cargo.toml: no crate takes the workspace's $name"
  unused=$((unused + 1))
done
((unused == 0)) || die "unused dependencies: $unused" "remove each, or move it to [dev-dependencies] if tests use it"
say "every dependency is used"
