#!/usr/bin/env bash
# usage: scripts/long.sh
# What takes too long for CI: the tests in modules named long, the clients at full size, all earlier releases, the wide
# models, five minutes each of a soak, the simulator and power cuts, the packages, Debian unstable and the fuzzers.
# Stops at the first step that fails.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
export NARAD_LONG=1

step "long tests" scripts/lib/nextest.sh long
step "clients at full size" side_by_side sqs python javascript examples
step "all earlier releases" env NARAD="$TARGET_DIR/debug/narad" scripts/releases.sh --all
step "soak" scripts/soak.sh 5
step "models" scripts/model.sh
step "simulator" scripts/sim.sh 5
step "power cuts" scripts/power.sh 5
step "packages" scripts/package-test.sh
step "newest C library" scripts/newest-libc.sh
step "fuzzers" scripts/fuzz.sh 60
