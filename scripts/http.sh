#!/usr/bin/env bash
# The HTTP interface, the web page and `narad import`, tested against real nodes with httpx, curl and Chromium.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

if [[ "${1:-}" == -h || "${1:-}" == --help ]]; then
  cat <<'USAGE'
usage: scripts/http.sh [PYTEST ARGS]

  NARAD=FILE              the program (default: it is built)
  NARAD_PAGE_SOURCE=1     test the page's files in node/api/src/http/page, not those in the program
  NARAD_SCREENSHOTS=DIR   save pictures of the page there
USAGE
  exit 0
fi

exec </dev/null
[[ -z "${NARAD_SCREENSHOTS:-}" ]] || NARAD_SCREENSHOTS="$(realpath -m "$NARAD_SCREENSHOTS")"
ensure_packages curl=curl jq=jq chromium-headless-shell=chromium-headless-shell
prepare_pytest http
"$VENV/bin/pytest" --basetemp "$RUN/tests" "$@"
