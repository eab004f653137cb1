#!/usr/bin/env bash
# What the scripts that run clients share: the clusters $RUN/cluster and $RUN/cluster-N, which end
# with the script. Sourced after lib.sh.

unset NARAD_CERTS_DIR NARAD_TLS NARAD_USER NARAD_AS_NODE NARAD_PASSWORD{,_FILE} NARAD_TOKEN{,_FILE}
export NARAD_CLUSTER_OWNER=$$
RUN=""
STEP="preparing"

# With KEEP_LOGS=1 the nodes' logs outlast the script.
end_cluster() {
  local cluster node logs code=0
  for cluster in "$RUN"/cluster{,-[0-9]}; do
    [[ -d "$cluster/nodes" ]] || continue

    if [[ "${KEEP_LOGS:-}" == 1 ]]; then
      logs="$RUN/logs${cluster#"$RUN/cluster"}"
      for node in "$cluster"/nodes/*; do install -Dm 644 "$node/log" "$logs/${node##*/}.log"; done
      say "the logs are in $logs"
    fi
    NARAD_CLUSTER="$cluster" "$ROOT/scripts/cluster.sh" down || code=$?
  done
  return "$code"
}

finish() {
  local code=$? log
  trap - EXIT INT TERM
  if [[ -n "$RUN" ]]; then
    signal_remembered KILL "$RUN/background.pid" || true
    if ((code != 0)); then
      say "FAILED while $STEP"
      for log in "$RUN"/cluster{,-[0-9]}/nodes/*/log; do
        [[ -r "$log" ]] || continue
        printf -- '--- warnings and errors in %s\n' "$log" >&2
        { grep -aE ' (WARN|ERROR) |panicked' "$log" || true; } | tail -n 12 >&2
      done
    fi
    end_cluster || say "the cluster was not ended cleanly"
    [[ -d "$RUN/logs" ]] || rm -rf -- "$RUN"
  fi
  exit "$code"
}
trap finish EXIT
trap 'exit 1' INT TERM

began() { STEP="$1" && say "$1"; }

# javascript_package TOOLS APP [TREE]: packs schema/javascript in TOOLS, and installs it in the new
# project APP, as a user would. TREE has the sources of another release.
javascript_package() {
  local tree="${3:-$ROOT}"
  node_environment "$1" "$tree/schema/javascript"
  rm -rf -- "$1"/{src,tests,dist,narad-*.tgz}
  cp -r "$tree"/schema/javascript/{src,tests,package.json,tsconfig.json,biome.json,build.mjs,README.md} "$tree/LICENSE" "$1"
  (cd "$1" && npm pack --no-update-notifier --loglevel error >&2)

  rm -rf -- "$2"
  mkdir -p "$2"
  echo '{}' >"$2/package.json"
  npm install --prefix "$2" --offline --no-audit --no-fund --no-update-notifier --loglevel error "$1"/narad-*.tgz >&2
  cp "$ROOT"/schema/javascript/tests/* "$2"
}
