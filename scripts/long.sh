#!/usr/bin/env bash
# The long tier of the tests: what takes minutes and is not part of scripts/test.sh.
# Stops at the first step that fails and says which.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"

case "${1:-}" in
"") ;;
-h | --help)
  printf 'usage: scripts/long.sh\n\nRuns a soak of five minutes, five minutes of the simulator and of power cuts, twenty storms over Raft,\nthousands of careless connections, a build on Debian unstable, and the fuzzers for a minute each. For an hour: scripts/soak.sh\n'
  exit 0
  ;;
*) wrong_usage "unknown argument '$1'" ;;
esac

cd "$ROOT"
exec </dev/null
step "soak" scripts/soak.sh 5
step "simulator" scripts/sim.sh 5
step "power cuts" scripts/power.sh 5
step "storms" env NARAD_RAFT_SEEDS=20 \
  cargo test --locked -p narad-raft --test cluster many_storms -- --ignored --nocapture
step "neighbours" scripts/nextest.sh default --run-ignored only ten_times_the_bad_neighbours
step "packages" scripts/package-test.sh
step "newest C library" scripts/newest-libc.sh
step "fuzzers" scripts/fuzz.sh 60
