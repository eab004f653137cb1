#!/usr/bin/env bash
# The HTTP interface, the web page and `narad import`, tested against real nodes with httpx, curl and Chromium.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"

if [[ "${1:-}" == -h || "${1:-}" == --help ]]; then
  cat <<'USAGE'
usage: scripts/http.sh [PYTEST ARGS]

  NARAD=FILE              the program (default: it is built)
  NARAD_PAGE_SOURCE=1     test the page's files in node/src/http/page, not those in the program
  NARAD_SCREENSHOTS=DIR   save pictures of the page there
USAGE
  exit 0
fi

exec </dev/null
TESTS="$ROOT/node/tests/http"
VENV="$(realpath -m "$TARGET_DIR/http-tests")"

if [[ -z "${NARAD:-}" ]]; then
  ensure_build_tools
  cargo build --manifest-path "$ROOT/Cargo.toml" --locked --workspace --bin narad
  NARAD="$TARGET_DIR/debug/narad"
fi
[[ -x "$NARAD" ]] || die "NARAD=$NARAD cannot be run"
NARAD="$(readlink -f "$NARAD")"
[[ -z "${NARAD_SCREENSHOTS:-}" ]] || NARAD_SCREENSHOTS="$(realpath -m "$NARAD_SCREENSHOTS")"

ensure_packages curl=curl jq=jq chromium=chromium python3=python3
if ! cmp -s "$TESTS/requirements.txt" "$VENV/installed"; then
  flock "$APT_LOCK" python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
  python3 -m venv --clear "$VENV"
  "$VENV/bin/pip" install --quiet --disable-pip-version-check --requirement "$TESTS/requirements.txt" ||
    die "the Python packages could not be installed" "they need Python 3.11 or newer, and pip's package index"
  cp "$TESTS/requirements.txt" "$VENV/installed"
fi

RUN="$(scratch_dir narad-http)"
trap 'rm -rf -- "$RUN"' EXIT
export NARAD PYTHONDONTWRITEBYTECODE=1
cd "$TESTS"
"$VENV/bin/ruff" check --quiet --no-cache
"$VENV/bin/ruff" format --quiet --no-cache --diff
"$VENV/bin/pytest" --basetemp "$RUN/tests" "$@"
