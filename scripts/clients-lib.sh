#!/usr/bin/env bash
# What examples.sh and python.sh share: the program, and a cluster in $RUN that ends with the script.
# Sourced after lib.sh.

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
