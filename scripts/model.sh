#!/usr/bin/env bash
# The models within their wide bounds, and every rule switched off: scripts/model.sh [NAME]
# Each model takes minutes and up to a few GiB of memory; state counts are printed.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
[[ "${1:-}" != -* ]] || no_arguments "$@"
cd "$ROOT"

compile build --quiet --release --locked -p narad-sim
lock_machine
"$TARGET_DIR/release/narad-sim" model --wide ${1:+"$1"}
[ $# -gt 0 ] || "$TARGET_DIR/release/narad-sim" mutations
