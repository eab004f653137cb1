#!/usr/bin/env bash
# The benchmarks in about ten minutes: storage alone, bandwidth and processor time of copies, freeze
# against W/B and size; others by name. Everything runs on this machine, on clusters of its own, which
# are ended and removed. Results (tables, JSON, plots) go to bench/results/.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

OUT=""
DIR=""
CHECK=()
OPTIONS=()
ONLY="storage copy freeze"

usage() {
  cat <<'USAGE'
usage: scripts/bench.sh [--check] [--peers | --only "COMMAND…"] [--dir DIR] [--out DIR] [-- OPTION…]

  --check      exit with 1 when a bar falls short
  --peers      the same work on Narad, Redis, NATS, beanstalkd and RabbitMQ, which apt installs where they are missing
  --only LIST  of storage, copy, freeze, produce, flow, once, backlog, throttle, drain, costs, outage and peers
               (default: the first three; each of the others takes some minutes more)
  --dir DIR    where data goes, on a real disk with 8 GiB of room (default: /var/tmp, or target)
  --out DIR    where results go (default: bench/results/TIME-COMMIT)
  -- OPTION…   go to each benchmark, as in --only drain -- --live 4GiB

The full versions, which take longer and say more: narad-bench COMMAND --help.
USAGE
}

while (($#)); do
  case "$1" in
  --check) CHECK=(--check) ;;
  --peers) ONLY=peers ;;
  --only | --dir | --out)
    [[ -n "${2:-}" ]] || wrong_usage "$1 wants a value"
    case "$1" in
    --only) ONLY="$2" ;;
    --dir) DIR="$(readlink -f -- "$2")" ;;
    --out) OUT="$(readlink -m -- "$2")" ;;
    esac
    shift
    ;;
  --)
    OPTIONS=("${@:2}")
    break
    ;;
  -h | --help)
    usage
    exit 0
    ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
  shift
done
for command in $ONLY; do
  case "$command" in
  storage | copy | freeze | produce | flow | once | backlog | throttle | drain | costs | outage | peers) ;;
  *) wrong_usage "there is no benchmark '$command'" ;;
  esac
done

exec </dev/null
cd "$ROOT"
ensure_build_tools
say "building"
compile build --release --locked -p narad -p narad-bench >&2
BENCH="$TARGET_DIR/release/narad-bench"
lock_machine

if [[ -n "$DIR" ]]; then
  [[ -d "$DIR" ]] || die "$DIR is no directory" "name one with --dir"
  real_disk "$DIR" || die "$DIR is not on a real disk" "name another directory with --dir"
  DATA="$(mktemp -d "$DIR/narad-bench.XXXXXX")"
else
  DATA="$(scratch_dir narad-bench)"
fi
trap 'rm -rf -- "$DATA"' EXIT

COMMIT="$(git rev-parse --short HEAD 2>/dev/null || echo unknown)"
[[ -n "$OUT" ]] || OUT="$ROOT/bench/results/$(date -u +%Y%m%dT%H%M%SZ)-$COMMIT"
mkdir -p "$OUT"

FAILED=()
run() {
  local name="$1"
  shift
  say "$name"
  "$BENCH" "$name" "$@" "${CHECK[@]}" "${OPTIONS[@]}" --dir "$DATA" | tee "$OUT/$name.log" || FAILED+=("$name")
  printf '\n'
}

# install_clients DIR: in a subshell, because clients-lib.sh sets traps of its own.
install_clients() (
  source "$ROOT/scripts/lib/clients-lib.sh"
  python_environment "$1/python" schema/examples/python/requirements.txt
  install_python_packages "$1/python" --reinstall-package narad ./schema/python
  javascript_package "$1/javascript" "$1/project"
)

for command in $ONLY; do
  case "$command" in
  storage)
    run storage --large 0 --pairs 9 --small 256MiB
    ;;
  copy) run copy --size 512MiB --rounds 9 --out "$OUT" ;;
  freeze)
    run freeze --size 8MiB --bandwidth 16MiB/s --ratios 0,0.25,0.5,0.75,0.9,1,1.25,2 --sizes 64MiB,512MiB \
      --moves 9 --out "$OUT"
    ;;
  produce) run produce --nodes 1 --slot-ms 500 --bytes 64MiB ;;
  flow) run flow --nodes 1 --bytes 32MiB --backlog 256MiB ;;
  once | backlog) run "$command" ;;
  throttle) run throttle --bytes 64MiB ;;
  drain) run drain ;;
  costs) run costs ;;
  outage)
    PATH="$PATH:/usr/sbin"
    ensure_packages ip=iproute2 mount=mount mkfs.ext4=e2fsprogs
    install_clients "$(readlink -m "$TARGET_DIR/outage")"
    run outage --out "$OUT"
    ;;
  peers)
    PATH="$PATH:/usr/sbin"
    ensure_packages redis-server=redis-server nats-server=nats-server beanstalkd=beanstalkd rabbitmq-server=rabbitmq-server
    run peers
    ;;
  esac
done

say "results are in $OUT"
((${#FAILED[@]} == 0)) || die "not good: ${FAILED[*]}" "the tables above and in $OUT say what"
