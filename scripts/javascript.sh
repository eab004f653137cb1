#!/usr/bin/env bash
# The package of schema/javascript: lints, checks and packs it, installs it in an empty project, and tests it there
# against real nodes. scripts/python.sh runs it through the workers' table of cases.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/javascript.sh [--beside PROGRAM [TREE]]

  --beside PROGRAM    instead of the other tests, work on a cluster with a node of that older program
           TREE       the sources of that release: also run its package against today's nodes, and its
                      programs with today's package

The package is left in target/javascript.
  NARAD=FILE          the program to start the nodes with (default: it is built)
  NARAD_RUST_EXAMPLES=DIR
                      the built examples of the Rust client (default: they are built)
  NARAD_LONG=1        100,000 jobs through the faults instead of 20,000
USAGE
}

TESTS=(api queue care data keys replay schedules lost-jobs worker proxies tls applications outages manual rust)
OLD_TREE=""
FAILED=()
case "$#:${1:-}" in
0:) ;;
[23]:--beside)
  TESTS=(older)
  NARAD_BEFORE="$(realpath -e "$2")"
  export NARAD_BEFORE
  (($# == 2)) || OLD_TREE="$(realpath -e "$3")"
  ;;
1:-h | 1:--help) usage && exit 0 ;;
*) wrong_usage "unknown arguments '$*'" ;;
esac

exec </dev/null
cd "$ROOT"
source "$ROOT/scripts/lib/clients-lib.sh"
MADE="$(readlink -m "$TARGET_DIR/javascript")"
NARAD="$(program)"
if [[ -z "${NARAD_RUST_EXAMPLES:-}" && "${TESTS[0]}" != older ]]; then
  build_debug
  NARAD_RUST_EXAMPLES="$(readlink -m "$TARGET_DIR/debug/examples")"
  export NARAD_RUST_EXAMPLES
fi
RUN="$(scratch_dir narad-javascript)"
export NARAD NARAD_ROOT="$ROOT" NARAD_TOOLS="$MADE/node_modules" NARAD_TSC="$MADE/node_modules/.bin/tsc"
unset NARAD_SERVER NARAD_CONTEXT

# run_tests APP NAME...: goes on after a failure, so that one run shows all of them.
run_tests() {
  local name
  for name in "${@:2}"; do
    (cd "$1" && timeout 600 node "$name.test.mjs") || FAILED+=("$name.test.mjs, while $STEP")
  done
}

began "packing"
javascript_package "$MADE" "$RUN/app"

began "linting"
cp bench/outage/client.mjs "$MADE/tests/outage-client.mjs"
(cd "$MADE" && npm run --silent lint)

began "running the package"
lock_machine
run_tests "$RUN/app" "${TESTS[@]}"

# The old tests start their nodes with today's support.mjs.
if [[ -n "$OLD_TREE" ]]; then
  began "running the older package against today's nodes"
  javascript_package "$MADE-before" "$RUN/before" "$OLD_TREE"
  cp "$OLD_TREE/schema/javascript/tests/queue.test.mjs" "$RUN/before"
  run_tests "$RUN/before" queue

  began "running the older programs with today's package"
  cp "$OLD_TREE/schema/javascript/tests/queue.test.mjs" "$RUN/app"
  NARAD_MANUAL="$OLD_TREE" run_tests "$RUN/app" queue manual
fi

STEP="testing"
for failure in "${FAILED[@]}"; do say "failed: $failure"; done
((${#FAILED[@]} == 0)) || exit 1
say "done in $SECONDS s"
