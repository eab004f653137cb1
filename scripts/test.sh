#!/usr/bin/env bash
# usage: scripts/test.sh [--all | --rest]
# The main tests, on real files, sockets and processes: storage, Raft, the wire, moves and delivery.
#
#   --all    adds the simulator, the other unit tests, power cuts, operations, the command line, chaos, the Python and
#            Node.js packages and the examples
#   --rest   runs only what --all adds
#
# All forms share one build. The cheap checks run first: the architecture, and among the rest the public surface and the
# manual. If the build or one of them fails, the script ends at once with 3.
# Needs Rust, a C compiler, git and apt, and installs what else is missing.
# NEXTEST_TEST_THREADS=N says how many tests run at once.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

# No test of these programs may start another program than narad, since no other is built for them.
MAIN_PROGRAMS=(architecture regenerate parsers disk short_writes cluster wire moving delivery)
# These modules of theirs try many cases each, and would cost a fifth of the time of the tests.
REST_MODULES='power|power_moves|fuzz_dirs|wal_outages|shared_flush|takeover_ledger|many_segments'

MAIN_TESTS="(kind(lib)$(printf ' | binary(=%s)' "${MAIN_PROGRAMS[@]}"))"
MAIN_TESTS+="$(printf ' - package(=%s)' "${REST_PACKAGES[@]}") - (kind(test) & test(/^($REST_MODULES)::/))"
CHEAP_CHECKS='binary(=architecture) | (binary(=operations) & test(/^surface::/)) | (binary(=cli) & test(/^manual::/))'

FORM=main
TARGETS=()
case "${1:-}" in
--all) FORM=all CHOSEN="all()" && shift ;;
--rest) FORM=rest CHOSEN="not ($MAIN_TESTS)" && shift ;;
*) CHOSEN="$MAIN_TESTS" TARGETS=("${REST_PACKAGES[@]/#/--exclude=}" --lib "${MAIN_PROGRAMS[@]/#/--test=}") ;;
esac
no_arguments "$@"
cd "$ROOT"
exec </dev/null
unset NARAD

run_tests() { ONLY_TESTS="($CHOSEN) & ($1)" scripts/lib/nextest.sh default "${TARGETS[@]}"; }

ensure_build_tools
ensure_locked_memory
stage build compile test --workspace --locked --no-run "${TARGETS[@]}"
serve_all_accounts_if_needed
has_stage_failed || stage "cheap checks" run_tests "$CHEAP_CHECKS"
if has_stage_failed; then
  say "the other tests were not run"
  exit "$FAILED_EARLY"
fi

stage rust run_tests "not ($CHEAP_CHECKS)"
if [[ "$FORM" != main ]]; then
  stage doctests compile test --workspace --locked --doc
  stage clients side_by_side python examples javascript
fi
report_stages

printf '\nThe tests passed in %d s.\n' "$SECONDS"
[[ "$FORM" != main ]] || cat <<'MORE'
scripts/test.sh --rest runs the others: the simulator, the other unit tests, power cuts, operations (queues,
drains, backups, security), the command line, chaos, the Python and Node.js packages, and the examples.
MORE
