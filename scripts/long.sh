#!/usr/bin/env bash
# usage: scripts/long.sh
# What takes too long for CI: the tests in modules named long, the clients at full size, all earlier releases, the wide
# models, five minutes each of a soak, the simulator and power cuts, the packages, Debian unstable and the fuzzers.
# Stops at the first step that fails. A step that cannot fetch its packages is skipped, and says why.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
export NARAD_LONG=1

SKIPPED_STEPS=()

# step_or_skip NAME SCRIPT...: a step whose script may find that this machine does not allow it.
step_or_skip() {
  local began=$SECONDS busy_before code=0
  busy_before="$(processor_seconds)"
  printf '\n=== %s\n' "$1"

  "${@:2}" || code=$?
  case "$code" in
  0) step_result "$1: ok" "$began" "$busy_before" ;;
  "$SKIPPED") step_result "$1: SKIPPED" "$began" "$busy_before" && SKIPPED_STEPS+=("$1") ;;
  *) say "FAILED in step: $1" && exit "$code" ;;
  esac
}

step "long tests" scripts/lib/nextest.sh long
step "clients at full size" side_by_side sqs python javascript examples
step_or_skip "all earlier releases" env NARAD="$TARGET_DIR/debug/narad" scripts/releases.sh --all
step "soak" scripts/soak.sh 5
step "models" scripts/model.sh
step "simulator" scripts/sim.sh 5
step "power cuts" scripts/power.sh 5
step_or_skip "packages" scripts/package-test.sh
step_or_skip "newest C library" scripts/newest-libc.sh
step_or_skip "fuzzers" scripts/fuzz.sh 60

for name in "${SKIPPED_STEPS[@]}"; do say "skipped, for the reason above: $name"; done
