#!/usr/bin/env bash
# The package of schema/javascript: lints, checks and packs it, installs it in an empty project, and tests it there
# against real nodes. scripts/python.sh runs it through the workers' table of cases.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/javascript.sh [--beside PROGRAM]

  --beside PROGRAM    instead of the other tests, work on a cluster with a node of that older program

The package is left in target/javascript.
  NARAD=FILE          the program to start the nodes with (default: it is built)
  NARAD_LONG=1        100,000 jobs through the faults instead of 20,000
USAGE
}

TESTS=(queue worker outages manual)
case "$#:${1:-}" in
0:) ;;
2:--beside) TESTS=(older) && NARAD_BEFORE="$(readlink -f "$2")" && export NARAD_BEFORE ;;
1:-h | 1:--help) usage && exit 0 ;;
*) wrong_usage "unknown arguments '$*'" ;;
esac

exec </dev/null
cd "$ROOT"
source "$ROOT/scripts/clients-lib.sh"
MADE="$(readlink -m "$TARGET_DIR/javascript")"
NARAD="$(program)"
RUN="$(scratch_dir narad-javascript)"
export NARAD NARAD_ROOT="$ROOT" NARAD_TSC="$MADE/node_modules/.bin/tsc"
unset NARAD_SERVER NARAD_CONTEXT

began "packing"
javascript_package "$MADE" "$RUN/app"

began "linting"
(cd "$MADE" && npm run --silent lint)

began "running the package"
cd "$RUN/app"
for name in "${TESTS[@]}"; do
  timeout 600 node "$name.test.mjs"
done
say "done in $SECONDS s"
