#!/usr/bin/env bash
# usage: scripts/test.sh
# The tests of every crate, of the Python and Node.js packages and of the examples. Needs Rust, a C compiler, git and apt, and
# installs what else is missing. NEXTEST_TEST_THREADS=N says how many tests run at once.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
unset NARAD

step "tests" scripts/nextest.sh default
step "examples in the documentation" cargo test --workspace --locked --doc
step "clients" side_by_side python examples javascript
printf '\nall tests passed in %d s\n' "$SECONDS"
