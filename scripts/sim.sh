#!/usr/bin/env bash
# Walks of the simulator for as long as you like: scripts/sim.sh [MINUTES] [FIRST_SEED]
# Ends with the table of faults by phase, or with a seed and the actions that matter.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
[[ "${1:-}" != -* ]] || no_arguments "$@"
cd "$ROOT"

minutes=${1:-60}
seed=${2:-$(date +%s)}
compile build --quiet --release --locked -p narad-sim
lock_machine
exec "$TARGET_DIR/release/narad-sim" soak --minutes "$minutes" --seed "$seed"
