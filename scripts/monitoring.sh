#!/usr/bin/env bash
# usage: NARAD=PROGRAM scripts/monitoring.sh
# Checks the alert rules with promtool, then rules and dashboard with a Prometheus that scrapes real nodes.
# PROGRAM is a debug build, whose clock a test can set. The full disk needs root and a loop device.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"

[[ -x "${NARAD:-}" ]] || die "NARAD names no program" "NARAD=target/debug/narad scripts/monitoring.sh"
ensure_packages prometheus=prometheus python3=python3 mkfs.ext4=e2fsprogs
# A package of its own since Debian 13.
ensure_packages promtool=promtool
promtool check rules --lint-fatal "$ROOT/node/package/alerts.yml"
promtool test rules "$ROOT/node/tests/monitoring/rules.yml"

lock_machine
RUN="$(scratch_dir narad-monitoring)"
trap 'rm -rf --one-file-system -- "$RUN"' EXIT
check=(python3 -B "$ROOT/node/tests/monitoring/check.py" "$(realpath "$NARAD")" "$RUN")
mkdir "$RUN/small"
mkfs.ext4 -q -m 0 "$RUN/small.img" 700M >/dev/null
if unshare --mount mount -o loop "$RUN/small.img" "$RUN/small" 2>/dev/null; then
  # shellcheck disable=SC2016
  unshare --mount sh -c 'mount -o loop "$0.img" "$0" && exec "$@"' "$RUN/small" "${check[@]}"
else
  "${check[@]}"
  exit "$SKIPPED" # the alerts of a full disk
fi
