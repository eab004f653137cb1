#!/usr/bin/env bash
# The main job in one command, on a bare machine: builds, starts three nodes, produces and consumes
# real text, joins a fourth node and decommissions one of the first three meanwhile, and checks
# every confirmed record by its content. Each job takes seconds, so partitions move under running
# jobs. The last lines are `duplicates: N` and `lost: N`; the exit code is 0 only when both are 0 and
# every step has succeeded. Everything that was started is ended and removed.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

INPUT=""
RATE="2MiB/s"
WARM_UP=15
KEEP_LOGS=0
CARRIED=()
SETTINGS=()
PROFILE=release
PARTITIONS=12
JOB_TIME=5s
# Every record of the last JOB_TIME is leased at once: far more than the default allows.
MAX_LEASES=65536

usage() {
  cat <<USAGE
usage: scripts/quickstart.sh [--input FILE] [--rate RATE] [--shards N] [--headers] [--delays] [--dedup] [--ordered]
                             [--keep] [--debug]

  --input FILE   text whose lines become the records (default: the sources that cargo downloaded)
  --rate RATE    how fast to produce (default: $RATE)
  --shards N     shards of each node (default: 1)
  --headers      give the records headers, and check them too
  --delays       delay half of the records by up to 3 s, and check that none comes early
  --dedup        give the records dedup ids, repeat some, and check that none is stored twice
  --ordered      use an ordered topic, and check that each key's records come one after the other
  --keep         leave the logs of the run in place and say where they are
  --debug        use a debug build, which is built faster and runs slower

Everything else is decided here: three secure nodes, a topic of $PARTITIONS partitions, jobs of $JOB_TIME,
one node more, one less. Beside them, a worker of several topics has jobs postponed, rejected and cancelled.
USAGE
}

while (($#)); do
  case "$1" in
  --input)
    [[ -n "${2:-}" ]] || wrong_usage "--input wants a file"
    INPUT="$(readlink -f -- "$2")" && [[ -r "$INPUT" ]] || die "cannot read $2" "name a text file"
    shift
    ;;
  --rate)
    [[ -n "${2:-}" ]] || wrong_usage "--rate wants a rate, as in 2MiB/s"
    RATE="$2"
    shift
    ;;
  --shards)
    [[ "${2:-}" =~ ^[1-9][0-9]?$ ]] || wrong_usage "--shards wants 1 to 99"
    export NARAD_SHARDS="$2"
    shift
    ;;
  --headers | --delays | --dedup) CARRIED+=("$1") ;;
  --ordered) CARRIED+=("$1") && SETTINGS+=("$1") ;;
  --keep) KEEP_LOGS=1 ;;
  --debug) PROFILE=debug ;;
  -h | --help)
    usage
    exit 0
    ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
  shift
done

exec </dev/null
cd "$ROOT"
ensure_build_tools
ensure_locked_memory
source scripts/lib/clients-lib.sh

began "building ($PROFILE)"
if [[ "$PROFILE" == debug ]]; then
  build_debug --bin narad --bin narad-check
else
  compile build --release --locked -p narad -p narad-check
fi
if [[ -z "$INPUT" ]]; then
  INPUT="$(find "${CARGO_HOME:-$HOME/.cargo}/registry/src" -mindepth 1 -maxdepth 1 -type d | head -n1)"
  [[ -n "$INPUT" ]] || die "cargo has left no sources here" "name a text file: --input FILE"
fi

lock_machine
STARTED=$SECONDS
export NARAD="$TARGET_DIR/$PROFILE/narad"
CHECKER="$TARGET_DIR/$PROFILE/narad-check"
RUN="$(scratch_dir narad-quickstart)"
export NARAD_CLUSTER="$RUN/cluster"

began "starting three nodes with TLS and logins"
scripts/cluster.sh up 3 --secure
eval "$(scripts/cluster.sh env)"

began "creating a topic of $PARTITIONS partitions"
"$NARAD" topic create quickstart --partitions "$PARTITIONS" --max-leases "$MAX_LEASES" "${SETTINGS[@]}"

began "producing and consuming: lines of $INPUT at $RATE, $JOB_TIME for each job"
"$CHECKER" --topic quickstart --input "$INPUT" --rate "$RATE" --job-time "$JOB_TIME" --job-control \
  "${CARRIED[@]}" </dev/null >"$RUN/report" &
LOAD=$!
remember_process "$RUN/background.pid" "$LOAD"

# still_loading: the checker must not have given up meanwhile.
still_loading() { remembered_pid "$RUN/background.pid" >/dev/null || die "the checker has ended too early"; }

sleep "$WARM_UP"
still_loading

began "joining a fourth node"
FOURTH="$(scripts/cluster.sh add)"
began "waiting until $FOURTH has its share"
"$NARAD" cluster moves --wait --for-seconds 90
"$NARAD" cluster members
still_loading

began "decommissioning n1"
timeout 90 "$NARAD" cluster decommission n1 --wait
"$NARAD" cluster members --server "${NARAD_SERVER#*,}"
still_loading

began "consuming and acknowledging the rest, and checking every record"
signal_remembered TERM "$RUN/background.pid"
if ! wait "$LOAD"; then
  cat "$RUN/report"
  die "records are missing or the check failed" "$0 --keep leaves the nodes' logs"
fi
if ! grep -qx 'duplicates: 0' "$RUN/report"; then
  cat "$RUN/report"
  die "jobs have run twice" "$0 --keep leaves the nodes' logs"
fi

began "ending the cluster"
end_cluster
say "done, $((SECONDS - STARTED)) s after the build"
cat "$RUN/report"
