#!/usr/bin/env bash
# A local cluster: narad processes on loopback, data in a temporary directory on a real disk.
# Every script and Python test starts its nodes through this one.
#
# Kept true: only processes that this script started are ever signalled (pid and start time must
# both match); a founding member's or joiner's arguments are written down once and used again at
# every restart; `down` removes everything that `up` made.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/cluster.sh COMMAND

  up N [-- ARGS]     start a new cluster of N founding members: n1 .. nN
  up N --secure [-- ARGS]
                     the same with TLS and logins, and a user `admin`
  add [-- ARGS]      start one more node, which joins
  kill ID            SIGKILL; the data stays
  pause ID           SIGSTOP
  resume ID          SIGCONT
  restart ID         SIGTERM if it runs, then start it again on its data
  status [--json]    the nodes, their ports and processes
  server             the addresses for --server or NARAD_SERVER, comma separated
  env                what clients need: eval "$(scripts/cluster.sh env)"
  down               end all nodes and remove their data

ARGS go to `narad serve` (and are used again at every restart).

for a test that wants a node as its own child process:
  new DIR [ADDRESS]  make the directory of a node, named as the node; print its client and HTTP addresses
  serve DIR [ARGS]   become that node, with DIR/data and DIR/log, and with TLS if there is DIR/certs
  ready DIR PID      wait until it is ready; fail with its log if it ends or takes too long

environment:
  NARAD                the program (default: a release build, else a debug build, in target/)
  NARAD_CLUSTER        directory of the cluster (default: /var/tmp/narad-cluster-UID)
  NARAD_CLUSTER_OWNER  a process id: the cluster goes down when that process has ended
  NARAD_SHARDS         shards a node (default: 1)
  NARAD_CLUSTER_STEADY 1: nodes that start now get the variables of scripts/lib/steady.env, as in tests
USAGE
}

CLUSTER="${NARAD_CLUSTER:-/var/tmp/narad-cluster-$EUID}"
NODES="$CLUSTER/nodes"
SHARDS="${NARAD_SHARDS:-1}"
CERTS="$(readlink -m "$NODES/.certs")" # only a secure cluster has it
READY_SECONDS=60
STOP_SECONDS=20

need_cluster() {
  [[ -d "$NODES" ]] || die "there is no cluster in $CLUSTER" "scripts/cluster.sh up 3"
}

need_node() {
  [[ -n "${1:-}" ]] || wrong_usage "which node?"
  need_cluster
  [[ "$1" =~ ^[A-Za-z0-9._-]+$ && -d "$NODES/$1" ]] ||
    die "there is no node '$1' here" "the nodes are: $(node_ids | tr '\n' ' ')"
}

node_ids() { ls -1 "$NODES" 2>/dev/null | sort -V; }

# address DIR WHAT: what = listen | bulk | http
address() {
  local name value
  while IFS='=' read -r name value; do
    [[ "$name" != "$2" ]] || printf '%s\n' "$value"
  done <"$1/ports"
}

new() {
  local dir="$1" listen
  have curl || ensure_packages curl=curl
  mkdir -p "$dir"
  listen="${2:-127.0.0.1:$("$ROOT/scripts/lib/ports.sh" "$dir")}"
  local host="${listen%:*}" port="${listen##*:}"
  printf '%s\n' "listen=$listen" "bulk=$host:$((port + 1))" "http=$host:$((port + 2))" >"$dir/ports"
  printf '%s\n' "$listen $host:$((port + 2))"
}

export_steady_variables() {
  local name value
  while IFS='=' read -r name value; do
    export "$name=${!name-$value}"
  done < <(grep '^NARAD_' "$ROOT/scripts/lib/steady.env")
}

serve() {
  local dir="${1%/}" narad
  shift
  exec >>"$dir/log" 2>&1 </dev/null
  narad="$(built_program)"
  unset NARAD_CERTS_DIR # it may be left over from an earlier cluster
  [[ ! -d "$dir/certs" ]] || set -- --certs-dir "$dir/certs" "$@"
  [[ "${NARAD_CLUSTER_STEADY:-}" != 1 ]] || export_steady_variables
  NARAD_SHARDS="$SHARDS" exec "$narad" serve --node-id "${dir##*/}" --data-dir "$dir/data" --cpus none \
    --listen "$(address "$dir" listen)" --http "$(address "$dir" http)" "$@"
}

ready() {
  local dir="$1" until=$((SECONDS + READY_SECONDS)) failure="" probe
  probe=("http://$(address "$dir" http)/readyz")
  [[ ! -d "$dir/certs" ]] || probe=("${probe/http/https}" --cacert "$dir/certs/ca.crt")
  until curl --silent --fail --max-time 10 --noproxy '*' "${probe[@]}" >/dev/null; do
    ((SECONDS < until)) || failure="is not ready after $READY_SECONDS s"
    [[ -n "$(start_time "$2")" ]] || failure="has ended"
    if [[ -n "$failure" ]]; then
      tail -n 15 "$dir/log" >&2
      die "node ${dir##*/} $failure" "its log: $dir/log"
    fi
    sleep 0.2
  done
}

is_secure() { [[ -d "$CERTS" ]]; }

# with_certs ARG...: a command with this cluster's certificates, whatever login the caller has exported.
with_certs() {
  env -u NARAD_TLS -u NARAD_USER -u NARAD_TOKEN_FILE -u NARAD_PASSWORD_FILE "$(built_program)" --certs-dir "$CERTS" "$@"
}

# make_node ID: its directory, ports and certificate.
make_node() {
  new "$NODES/$1" >/dev/null
  is_secure || return 0
  with_certs cert node "$1" >/dev/null
  ln -s "$CERTS" "$NODES/$1/certs"
}

# launch ID [ARG...]: without arguments, it takes those of its first start.
launch() {
  local dir="$NODES/$1" args
  (($# == 1)) || printf '%s\n' --shards "$SHARDS" "${@:2}" >"$dir/args"
  mapfile -t args <"$dir/args"
  : >>"$dir/stopped"
  # A session of its own: ctrl-c in the terminal does not reach the nodes.
  setsid "$ROOT/scripts/cluster.sh" serve "$dir" "${args[@]}" &
  remember_process "$dir/pid" $!
  disown $!
}

wait_ready() { ready "$NODES/$1" "$(cut -d ' ' -f 1 "$NODES/$1/pid")"; }

# follow_owner START_TIME: an owner that is killed runs no trap, so another process has to end its cluster.
follow_owner() {
  while [[ -d "$NODES" ]]; do
    [[ "$(start_time "$NARAD_CLUSTER_OWNER")" == "${1:-ended}" ]] || down
    sleep 1
  done
}

state_of() {
  local pid stat
  pid="$(remembered_pid "$NODES/$1/pid")" || { printf 'stopped\n' && return 0; }
  stat="$(cat "/proc/$pid/stat" 2>/dev/null)" || { printf 'stopped\n' && return 0; }
  stat="${stat##*) }"
  case "${stat%% *}" in
  T | t) printf 'paused\n' ;;
  *) printf 'running\n' ;;
  esac
}

servers() {
  local id out=()
  for id in $(node_ids); do out+=("$(address "$NODES/$id" listen)"); done
  (IFS=, && printf '%s\n' "${out[*]}")
}

client_env() {
  printf 'export NARAD_SERVER=%s' "$(servers)"
  if is_secure; then
    printf ' NARAD_CERTS_DIR=%q NARAD_TOKEN_FILE=%q' "$CERTS" "$CERTS/admin.token"
  elif [[ -n "${NARAD_CERTS_DIR:-}" ]]; then
    printf '; unset NARAD_CERTS_DIR NARAD_TOKEN_FILE'
  fi
  printf '\n'
}

up() {
  local count="${1:-}" secure=0
  shift || true
  [[ "$count" =~ ^[1-9][0-9]?$ ]] || wrong_usage "up wants a number of nodes from 1 to 99"
  if [[ "${1:-}" == --secure ]]; then
    secure=1
    shift
  fi
  [[ "${1:-}" != -- ]] || shift
  built_program >/dev/null
  [[ ! -e "$NODES" ]] ||
    die "there is already a cluster in $CLUSTER" "scripts/cluster.sh down, or another NARAD_CLUSTER"
  mkdir -p "$CLUSTER" && chmod 700 "$CLUSTER"
  real_disk "$CLUSTER" ||
    die "$CLUSTER is in memory, not on a disk" "name a directory on a disk: NARAD_CLUSTER=/path"
  mkdir "$NODES"
  [[ -z "${NARAD_CLUSTER_OWNER:-}" ]] ||
    setsid --fork "$ROOT/scripts/cluster.sh" follow-owner "$(start_time "$NARAD_CLUSTER_OWNER")" &>/dev/null </dev/null
  if ((secure)); then with_certs cert ca >/dev/null; fi
  local i ids=() peers=()
  for ((i = 1; i <= count; i++)); do
    ids+=("n$i")
    make_node "n$i"
    peers+=("n$i=$(address "$NODES/n$i" listen)")
  done
  for i in "${ids[@]}"; do launch "$i" --peers "$(IFS=, && printf '%s' "${peers[*]}")" "$@"; done
  for i in "${ids[@]}"; do wait_ready "$i"; done
  if ((secure)); then
    (umask 077 && with_certs --server "$(servers)" --as-node n1 user add admin admin --token >"$CERTS/admin.token")
  fi
  status
}

add() {
  [[ "${1:-}" != -- ]] || shift
  need_cluster
  local id last join
  last="$(node_ids | tail -n1)"
  id="n$((${last#n} + 1))"
  join="$(servers)"
  make_node "$id"
  launch "$id" --join "$join" "$@"
  wait_ready "$id"
  printf '%s\n' "$id"
}

# note_stop ID: lists its process as stopped on purpose. A test fails at once if any other exits.
note_stop() { cat "$NODES/$1/pid" >>"$NODES/$1/stopped"; }

restart() {
  need_node "${1:-}"
  local dir="$NODES/$1"
  if remembered_pid "$dir/pid" >/dev/null; then
    note_stop "$1"
    signal_remembered CONT "$dir/pid" || true
    signal_remembered TERM "$dir/pid" || true
    wait_gone "$dir/pid" "$STOP_SECONDS" ||
      die "node $1 does not stop" "scripts/cluster.sh kill $1, then restart it"
  fi
  launch "$1"
  wait_ready "$1"
}

send() {
  local signal="$1"
  need_node "${2:-}"
  signal_remembered "$signal" "$NODES/$2/pid" || die "node $2 does not run"
}

kill_node() {
  need_node "${1:-}"
  note_stop "$1"
  send KILL "$@"
  wait_gone "$NODES/$1/pid" "$STOP_SECONDS" || die "node $1 is still there"
}

status() {
  need_cluster
  local id pid comma=""
  if [[ "${1:-}" == --json ]]; then
    printf '{"directory":"%s","server":"%s","nodes":[' "$CLUSTER" "$(servers)"
    for id in $(node_ids); do
      pid="$(remembered_pid "$NODES/$id/pid" || printf null)"
      printf '%s{"id":"%s","state":"%s","pid":%s,"listen":"%s","bulk":"%s","http":"%s","data":"%s","log":"%s"}' \
        "$comma" "$id" "$(state_of "$id")" "$pid" "$(address "$NODES/$id" listen)" "$(address "$NODES/$id" bulk)" \
        "$(address "$NODES/$id" http)" "$NODES/$id/data" "$NODES/$id/log"
      comma=,
    done
    printf ']}\n'
    return 0
  fi
  [[ -z "${1:-}" ]] || wrong_usage "status takes --json only"
  printf '%-6s %-8s %-8s %-21s %-21s\n' node state pid listen http
  for id in $(node_ids); do
    printf '%-6s %-8s %-8s %-21s %-21s\n' "$id" "$(state_of "$id")" \
      "$(remembered_pid "$NODES/$id/pid" || printf -- -)" \
      "$(address "$NODES/$id" listen)" "$(address "$NODES/$id" http)"
  done
  printf '\n'
  client_env
}

down() {
  [[ -d "$NODES" ]] || return 0
  local id
  for id in $(node_ids); do
    signal_remembered CONT "$NODES/$id/pid" || true
    signal_remembered TERM "$NODES/$id/pid" || true
  done
  for id in $(node_ids); do
    if ! wait_gone "$NODES/$id/pid" "$STOP_SECONDS"; then
      say "node $id did not stop in $STOP_SECONDS s, killing it"
      signal_remembered KILL "$NODES/$id/pid" || true
      wait_gone "$NODES/$id/pid" 5 || die "node $id is still there"
    fi
  done
  rm -rf -- "$NODES"
  rmdir -- "$CLUSTER" 2>/dev/null || true
}

command="${1:-}"
shift || true
case "$command" in
up | add | restart | status) "$command" "$@" ;;
new | serve) (($#)) || wrong_usage "$command wants a directory" && "$command" "$@" ;;
ready) (($# == 2)) || wrong_usage "ready wants a directory and a process id" && ready "$@" ;;
follow-owner) follow_owner "$@" ;;
kill) kill_node "$@" ;;
pause) send STOP "$@" ;;
resume) send CONT "$@" ;;
server) need_cluster && servers ;;
env) need_cluster && client_env ;;
down) down ;;
-h | --help | help) usage ;;
"") usage >&2 && exit 2 ;;
*) wrong_usage "unknown command '$command'" ;;
esac
