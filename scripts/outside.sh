#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/outside.sh
# The slow checks against other software: the last release, HTTP and SQS clients, a browser, Prometheus, and the
# handbook's commands under systemd.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null

ensure_build_tools
[[ -n "${NARAD:-}" ]] || step "program" compile test --workspace --locked --no-run --quiet
step "the last release, HTTP, SQS, monitoring and handbook" side_by_side releases http handbook sqs monitoring
