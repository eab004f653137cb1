#!/usr/bin/env bash
# usage: scripts/lint.sh
# Formatting, lints, the crates' documentation, the Rust client's public API, and the licences of dependencies.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null

scripts_parse() {
  local file
  for file in scripts/{,lib/}*.sh .ci/run; do
    bash -n "$file"
    [[ "$file" == scripts/lib/lib.sh || -x "$file" ]] || die "$file is not executable" "chmod +x $file"
  done
}

# features ARGS OF cargo tree...: lists the crates of a build, each with its features. A library that gains a feature is
# compiled again, and so is all that depends on it.
features() {
  cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u
}

# keeps_features WHO BEFORE AFTER HINT: fails if a crate of the list BEFORE has other features in the list AFTER.
keeps_features() {
  local changed
  changed="$(comm -23 <(echo "$2") <(echo "$3"))"
  [[ -z "$changed" ]] || die "$1 changes the features of: $changed" "$4"
}

all_tests_reuse_the_main_build() {
  local main all
  main="$(features --workspace "${REST_PACKAGES[@]/#/--exclude=}")"
  all="$(features --workspace)"
  keeps_features "scripts/test.sh --all" "$main" "$all" "ask for the same ones in the dev-dependencies of node/Cargo.toml"
}

benchmarks_reuse_the_node() {
  local package alone together
  alone="$(features --edges normal,build --package narad)"
  for package in narad-check narad-bench; do
    together="$(features --edges normal,build --package narad --package "$package")"
    keeps_features "$package" "$alone" "$together" "let the node ask for the same features"
  done
}

ensure_build_tools fmt clippy
ensure_packages python3=python3
step "scripts" scripts_parse
step "format" cargo fmt --all --check
step "clippy" compile clippy --workspace --all-targets --features narad-client/race --locked -- -D warnings
# rustdoc links only to crates whose directory exists, and the check of the client's API reads those links.
mkdir -p "$TARGET_DIR"/doc/narad_{core,schema}
RUSTDOCFLAGS="-D warnings" step "documentation" compile doc --workspace --no-deps --locked
step "client's public API" python3 -B scripts/lib/rust_api.py "$TARGET_DIR/doc/narad_client" wire/client/api.txt
step "client without glommio" compile check --locked -p narad-client
step "client's packages" cargo package --quiet --no-verify --allow-dirty --package=narad-{core,hooks,schema,wire,client}
step "client commands without glommio" compile check --locked -p narad-cli
step "benchmarks reuse the node" benchmarks_reuse_the_node
step "all tests reuse the main build" all_tests_reuse_the_main_build
step "dependencies" scripts/deny.sh
