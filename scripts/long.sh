#!/usr/bin/env bash
# usage: scripts/long.sh
# What takes too long for CI: the tests in modules named long, the other tests on a starved machine, the clients at full
# size, the wide models, five minutes each of a soak, the simulator and power cuts, the packages,
# Debian unstable, Arm, the client for Windows and macOS, and the fuzzers.
# A stage that cannot fetch its packages is skipped, and says why. All stages run, and their results are listed last.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
export NARAD_LONG=1

stage "long tests" scripts/lib/nextest.sh long
stage "starved tests" scripts/lib/nextest.sh starved
stage "clients at full size" side_by_side sqs python javascript examples
stage "soak" scripts/soak.sh 5
stage "models" scripts/model.sh
stage "simulator" scripts/sim.sh 5
stage "power cuts" scripts/power.sh 5
stage "packages" scripts/package-test.sh
stage "newest C library" scripts/newest-libc.sh
stage "Arm" scripts/arm.sh
stage "Windows and macOS" scripts/platforms.sh
stage "fuzzers" scripts/fuzz.sh 60

report_stages
