#!/usr/bin/env bash
# usage: scripts/test.sh [--all]
# The unit tests, the simulator, and the tests of storage, Raft, the wire, moves and delivery. --all adds operations, the
# command line, chaos, the Python and Node.js packages and the examples. Both forms share one build.
# The cheap checks run first: the architecture, and with --all the public surface and the manual. If the build or one of
# them fails, the script ends at once with 3.
# Needs Rust, a C compiler, git and apt, and installs what else is missing.
# NEXTEST_TEST_THREADS=N says how many tests run at once.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

# Targets are chosen and not packages, because Cargo would compile fewer packages with other features.
TARGETS=(--lib --test={architecture,regenerate,parsers,sim,disk,short_writes,cluster,wire,moving,delivery})
CHEAP_CHECKS='binary(=architecture) | (binary(=operations) & test(/^surface::/)) | (binary(=cli) & test(/^manual::/))'
ALL=0
if [[ "${1:-}" == --all ]]; then
  TARGETS=()
  ALL=1
  shift
fi
no_arguments "$@"
cd "$ROOT"
exec </dev/null
unset NARAD

run_tests() { ONLY_TESTS="$1" scripts/lib/nextest.sh default "${TARGETS[@]}"; }

ensure_build_tools
stage build cargo test --workspace --locked --no-run "${TARGETS[@]}"
has_stage_failed || stage "cheap checks" run_tests "$CHEAP_CHECKS"
if has_stage_failed; then
  say "the other tests were not run"
  exit "$FAILED_EARLY"
fi

stage rust run_tests "not ($CHEAP_CHECKS)"
if ((ALL)); then
  stage doctests cargo test --workspace --locked --doc
  stage clients side_by_side python examples javascript
fi
report_stages

printf '\nThe tests passed in %d s.\n' "$SECONDS"
((ALL)) || cat <<'MORE'
scripts/test.sh --all adds the tests of operations (queues, drains, backups, security), the command line,
chaos, the Python and Node.js packages, and the examples.
MORE
