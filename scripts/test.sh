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

# one_script NAME: prints when it has ended, so that outputs do not mix.
one_script() {
  local log code=0
  log="$(mktemp)"
  "scripts/$1.sh" >"$log" 2>&1 || code=$?
  printf -- '--- scripts/%s.sh: exit code %d, %d s\n' "$1" "$code" "$SECONDS" >>"$log"
  cat "$log"
  rm -f -- "$log"
  ((code == 0))
}
export -f one_script

# side_by_side NAME...: with the program that the tests have just built. They mostly wait, for nodes and downloads.
side_by_side() {
  printf '%s\n' "$@" | NARAD="$TARGET_DIR/debug/narad" xargs -n 1 -P 3 bash -c 'one_script "$1"' one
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
step "clients, HTTP, monitoring and handbook" side_by_side http examples handbook python monitoring
printf '\nall checks passed in %d s\n' $((SECONDS - BEGAN))
