#!/usr/bin/env bash
# usage: scripts/check.sh [PART OF A TEST'S NAME...]
# Checks a change in a few minutes once target/ is warm: formatting, clippy, and the quick tests. With arguments, the
# tests whose names contain one of them run instead of the quick ones.
set -Eeuo pipefail
export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-1}"
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
[[ "${1:-}" != -* ]] || no_arguments "$@"
cd "$ROOT"
exec </dev/null

ensure_build_tools fmt clippy
step "format" cargo fmt --all --check
step "clippy" compile clippy --workspace --all-targets --features narad-client/race --locked -- -D warnings
if (($#)); then
  step "tests" scripts/lib/nextest.sh default "$@"
else
  step "quick tests" scripts/lib/nextest.sh quick
fi
