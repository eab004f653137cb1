#!/usr/bin/env bash
# All checks and all tests: formatting, lints, documentation, the tests of every crate, the scripts,
# the example clients, the handbook's commands.
# Needs Rust, a C compiler, git and apt; installs what is missing. Long runs (chaos,
# benchmarks) are scripts of their own. Stops at the first step that fails and says which.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"

case "${1:-}" in
"") ;;
-h | --help)
  cat <<'USAGE'
usage: scripts/test.sh

Runs every check and test of the workspace. Output is that of the tools themselves.
  NARAD_TEST_JOBS=N   tests that run at once (default: 5)
USAGE
  exit 0
  ;;
*) wrong_usage "unknown argument '$1'" ;;
esac

cd "$ROOT"
exec </dev/null
STEP="start"
BEGAN=$SECONDS
trap 'code=$?; ((code == 0)) || printf "\n%s: FAILED in step: %s\n" "$SCRIPT_NAME" "$STEP" >&2' EXIT

step() {
  STEP="$1"
  shift
  local began=$SECONDS
  printf '\n=== %s\n' "$STEP"
  "$@"
  printf '=== %s: ok, %d s\n' "$STEP" $((SECONDS - began))
}

scripts_lint() {
  local file
  for file in scripts/*.sh .ci/run; do
    bash -n "$file"
    printf '%s parses\n' "$file"
    [[ "$file" == scripts/lib.sh || -x "$file" ]] || die "$file is not executable" "chmod +x $file"
  done
}

tests() {
  scripts/each-test.sh
  cargo test --workspace --locked --doc
}

# with_program SCRIPT: with the program that the tests have just built.
with_program() {
  NARAD="$TARGET_DIR/debug/narad" "$1"
}

documentation() {
  RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
}

ensure_build_tools fmt clippy
step "scripts" scripts_lint
step "format" cargo fmt --all --check
step "lints" cargo clippy --workspace --all-targets --locked -- -D warnings
step "client without glommio" cargo check --locked -p narad-client
step "documentation" documentation
step "first release" scripts/first-release.sh
step "tests" tests
step "example clients" with_program scripts/examples.sh
step "Python package" with_program scripts/python.sh
step "HTTP and the page" with_program scripts/http.sh
step "monitoring" with_program scripts/monitoring.sh
step "handbook" with_program scripts/handbook.sh
printf '\nall checks passed in %d s\n' $((SECONDS - BEGAN))
