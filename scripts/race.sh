#!/usr/bin/env bash
# Narad's workers beside BullMQ, Sidekiq and Celery, on servers of its own. bench/README.md has the method.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/race.sh [--check] [--turns N] [--seconds N] [--only PATTERN] [--baseline DIR]

  --check          exit with 1 when a bar falls short
  --turns N        default: 9, of about seven minutes each
  --seconds N      the work of a run after its warm-up (default: 2); raise it if a rate is not steady
  --only PATTERN   only the rows that match this regular expression
  --baseline DIR   a clone of another release, whose workers run in the same turns

It installs Redis, Sidekiq and Node.js with apt, BullMQ with npm, and Celery from PyPI.
  NARAD=FILE       the node, and NARAD_EXAMPLES=DIR the Rust programs (default: release builds are made)
USAGE
}

OPTIONS=()
BASELINE=""
while (($#)); do
  case "$1" in
  --check) OPTIONS+=("$1") ;;
  --turns | --seconds | --only | --baseline)
    [[ -n "${2:-}" ]] || wrong_usage "$1 wants a value"
    [[ "$1" != --turns && "$1" != --seconds || "$2" =~ ^[1-9][0-9]?$ ]] || wrong_usage "$1 wants 1 to 99"
    if [[ "$1" == --baseline ]]; then BASELINE="$(readlink -m -- "$2")"; else OPTIONS+=("$1" "$2"); fi
    shift
    ;;
  -h | --help) usage && exit 0 ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
  shift
done
[[ -z "$BASELINE" || -d "$BASELINE/wire/client" ]] || die "$BASELINE is no clone of Narad" "make one with git worktree add"

exec </dev/null
cd "$ROOT"
source "$ROOT/scripts/lib/clients-lib.sh"
MADE="$(readlink -m "$TARGET_DIR/race")"

began "building"
ensure_build_tools
if [[ -z "${NARAD:-}" ]]; then
  compile build --release --locked -p narad >&2
  NARAD="$(readlink -m "$TARGET_DIR/release/narad")"
fi
export NARAD
if [[ -z "${NARAD_EXAMPLES:-}" ]]; then
  compile build --release --locked -p narad-client --features race --example race_worker --example race_link >&2
  NARAD_EXAMPLES="$(readlink -m "$TARGET_DIR/release/examples")"
fi
if [[ -n "$BASELINE" ]]; then
  # Under its own name, cargo would build the clone's program, whose output may differ.
  install -CD -m 644 wire/client/tests/programs/race_worker.rs "$BASELINE/wire/client/examples/race_before.rs"
  (cd "$BASELINE" && CARGO_TARGET_DIR=target compile build --release --locked -p narad-client --example race_before >&2)
  OPTIONS+=(--baseline "$BASELINE")
fi

began "installing"
ensure_packages redis-server=redis-server sidekiq=ruby-sidekiq setpriv=util-linux
python_environment "$MADE/python" bench/race/requirements.txt
install_python_packages "$MADE/python" --reinstall-package narad ./schema/python
node_environment "$MADE/node" bench/race
javascript_package "$MADE/javascript" "$MADE/project"
cp bench/race/{bullmq,jobs}.mjs "$MADE/node"
cp bench/race/{narad,jobs}.mjs "$MADE/project"

# with_script COMMAND...: becomes a process that ends with this script.
with_script() { exec setpriv --pdeathsig KILL "$@"; }

# start_link ADDRESS: sets FAR to the same server, 1 ms away.
start_link() { read -r FAR < <(with_script "$NARAD_EXAMPLES/race_link" "$1"); }

# start_nodes DIR N VARIABLE: exports the first node's addresses, and the processes of all.
start_nodes() {
  NARAD_CLUSTER="$1" scripts/cluster.sh up "$2" >/dev/null
  local listen http far
  listen="$(sed -n 's/^listen=//p' "$1/nodes/n1/ports")"
  http="$(sed -n 's/^http=//p' "$1/nodes/n1/ports")"
  start_link "$listen"
  far="$FAR"
  start_link "$http"
  export "$3=$listen $far $http $FAR $(cut -d ' ' -f 1 "$1"/nodes/*/pid | xargs)"
}

began "starting the servers"
lock_machine
RUN="$(scratch_dir narad-race)"
trap 'code=$?; NARAD_CLUSTER="$RUN/three" scripts/cluster.sh down || true; (exit "$code") && finish || finish' EXIT
start_nodes "$RUN/cluster" 1 ONE_NODE
start_nodes "$RUN/three" 3 THREE_NODES

# BullMQ's and Sidekiq's manuals ask for an append-only file and no eviction.
PORT="$(scripts/lib/ports.sh "$RUN")"
with_script redis-server --bind 127.0.0.1 --port "$PORT" --dir "$RUN" --save "" --appendonly yes --appendfsync everysec \
  --maxmemory-policy noeviction >"$RUN/redis.log" &
REDIS_PID=$!
until grep -q "Ready to accept" "$RUN/redis.log"; do
  kill -0 "$REDIS_PID" || die "Redis has not started" "$(tail -n 1 "$RUN/redis.log")"
  sleep 0.1
done
start_link "127.0.0.1:$PORT"
export REDIS="127.0.0.1:$PORT $FAR - - $REDIS_PID"

began "racing"
RACE_DIR="$RUN" "$MADE/python/bin/python" -B bench/race/race.py --modules "$MADE/node" \
  --project "$MADE/project" --worker "$NARAD_EXAMPLES/race_worker" "${OPTIONS[@]}"
