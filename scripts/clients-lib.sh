#!/usr/bin/env bash
# What examples.sh and python.sh share: the program, Python environments, and a cluster in $RUN that ends
# with the script. Sourced after lib.sh.

unset NARAD_CERTS_DIR NARAD_TLS NARAD_USER NARAD_AS_NODE NARAD_PASSWORD{,_FILE} NARAD_TOKEN{,_FILE}
RUN=""
STEP="preparing"

finish() {
  local code=$? log
  trap - EXIT INT TERM
  if [[ -n "$RUN" ]]; then
    signal_remembered TERM "$RUN/server.pid" || true
    if ((code != 0)); then
      say "FAILED while $STEP"
      for log in "$RUN"/cluster/nodes/*/log; do
        [[ -r "$log" ]] || continue
        printf -- '--- warnings and errors in %s\n' "$log" >&2
        { grep -aE ' (WARN|ERROR) |panicked' "$log" || true; } | tail -n 12 >&2
      done
    fi
    NARAD_CLUSTER="$RUN/cluster" "$ROOT/scripts/cluster.sh" down || say "the cluster was not ended cleanly"
    rm -rf -- "$RUN"
  fi
  exit "$code"
}
trap finish EXIT
trap 'exit 1' INT TERM

began() { STEP="$1" && say "$1"; }

# program: the nodes' program, built if none was named.
program() {
  if [[ -n "${NARAD:-}" ]]; then
    [[ -x "$NARAD" ]] || die "NARAD=$NARAD cannot be run"
    readlink -f "$NARAD"
    return 0
  fi
  local profile=debug build=(--locked -p narad)
  # Whoever has made a release build only does not want to wait for another one.
  [[ -x "$TARGET_DIR/debug/narad" || ! -x "$TARGET_DIR/release/narad" ]] || profile=release
  [[ "$profile" == debug ]] || build+=(--release)
  ensure_build_tools
  cargo build "${build[@]}" >&2
  readlink -f "$TARGET_DIR/$profile/narad"
}

# new_enough PYTHON: whether it is one that pycapnp runs on and can make environments.
new_enough() { flock "$APT_LOCK" "$1" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 9))' 2>/dev/null; }

# python_environment DIR REQUIREMENTS: made again only when Python or the file has changed.
python_environment() {
  local python venv="$1" wanted
  python="$(command -v python3 || true)"
  if [[ -z "$python" ]] || ! new_enough "$python"; then
    install_packages python3 python3-venv
    python=/usr/bin/python3
    new_enough "$python" || die "no Python 3.9 or newer with venv was found" "install python3 and python3-venv"
  fi
  wanted="$("$python" --version) $(cksum <"$2")"
  [[ "$(cat "$venv/complete" 2>/dev/null || true)" == "$wanted" ]] && return 0
  say "installing $(grep -c == "$2") Python packages into $venv"
  rm -rf -- "$venv"
  "$python" -m venv "$venv" >&2
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input \
    --requirement "$2" >&2 ||
    die "the Python packages could not be installed" "can pip reach its package index?"
  printf '%s\n' "$wanted" >"$venv/complete"
}
