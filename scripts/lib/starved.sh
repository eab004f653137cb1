#!/usr/bin/env bash
# usage: scripts/lib/starved.sh [ARGS OF cargo nextest run]
# Runs the tests of real nodes beside busy loops, on purpose. A thread that stands still for a while
# brings out races in the product, and tests whose verdict depends on time.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
[[ "${1:-}" != -h && "${1:-}" != --help ]] || no_arguments "$@"
cd "$ROOT"

# With the tests themselves, that gives two cores a load of about 20.
LOOPS_PER_CORE=4

# At idle priority, a build would get nowhere beside the loops.
ensure_build_tools
compile test --workspace --locked --no-run
lock_machine

for ((loop = 0; loop < LOOPS_PER_CORE * $(nproc); loop++)); do
  (while kill -0 $$ 2>/dev/null; do :; done) &
done
scripts/lib/nextest.sh starved "$@"
