#!/usr/bin/env bash
# Chaos on real processes, for as long as it is told. node/docs/internals/chaos.md has the method.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/chaos.sh [--minutes M] [--seed S] [--nodes N] [--shards N] [--old PROGRAM]

Runs rounds of a few minutes, each on a new cluster and with the next seed, then prints coverage and figures.
A round that fails keeps its logs and disks and prints the command that repeats it; the run goes on, and ends
with 1. Needs root, FUSE, TUN and loop devices.

The seed also decides whether a round has a child topic, a retention, TLS with users, and a node of the last
release. That release is built from history, unless NARAD_CHAOS_OLD_PROGRAM names its program. Half of the
episodes have delay and loss between all nodes.

  --minutes M   no round begins after this time; 0: one round (default: 10)
  --seed S      seed of the first round (default: drawn at random)
  --nodes N     3 to 15 (default: 5)
  --shards N    of every node, 1 to 16 (default: 1, 2, 1 and 8 in turn)
  --old PROGRAM every round begins with a node that runs this program, of the last release or a later one
USAGE
}

minutes=10 seed=$((RANDOM * 32768 + RANDOM)) nodes=5 shards= old=
while (($#)); do
  case "$1" in
  -h | --help) usage && exit 0 ;;
  --minutes | --seed | --nodes | --shards)
    [[ "${2:-}" =~ ^(0|[1-9][0-9]{0,15})$ ]] || wrong_usage "$1 wants a number"
    declare "${1#--}=$2"
    shift 2
    ;;
  --old)
    [[ -f "${2:-}" && -x "$2" ]] || wrong_usage "--old wants a program"
    old="$(readlink -f -- "$2")"
    export NARAD_CHAOS_OLD_PROGRAM="$old" NARAD_CHAOS_ALWAYS_OLD=1
    shift 2
    ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
done
((nodes >= 3 && nodes <= 15)) || wrong_usage "--nodes wants 3 to 15"
((${shards:-1} >= 1 && ${shards:-1} <= 16)) || wrong_usage "--shards wants 1 to 16"
[[ -z "$shards" ]] || export NARAD_CHAOS_SHARDS="$shards"
layout="--nodes $nodes${shards:+ --shards $shards}${old:+ --old ${old@Q}}"

ensure_build_tools
ensure_packages jq=jq ip=iproute2 mount=mount mkfs.ext4=e2fsprogs
cd "$ROOT"
exec </dev/null
RUN="$(scratch_dir narad-chaos)"
trap 'rm -rf -- "$RUN"/{narad,chaos,cases-round}' EXIT
may_run_chaos || die "this machine does not allow it" "run it as root, outside a container"

if [[ -n "${NARAD_CHAOS_OLD_PROGRAM:-}" ]]; then
  say "old nodes run $NARAD_CHAOS_OLD_PROGRAM"
elif has_commit "$LAST_RELEASE"; then
  NARAD_CHAOS_OLD_PROGRAM="$(scripts/build-old-release.sh "$LAST_RELEASE")"
  export NARAD_CHAOS_OLD_PROGRAM
else
  say "no round has an old node: this clone has no history; git fetch --unshallow brings it"
fi

# Copies, so that a build meanwhile changes nothing. Only debug builds have failpoints.
compile test --workspace --locked --test chaos --no-run --message-format json-render-diagnostics |
  jq -r 'select(.executable and (.target.name | IN("narad", "chaos"))) | "\(.target.name) \(.executable)"' |
  while read -r name program; do cp "$program" "$RUN/$name"; done
export NARAD_CHAOS_DIR="$RUN" NARAD_TEST_PROGRAM="$RUN/narad" NARAD_CHAOS_NODES="$nodes"

lock_machine
say "$nodes nodes from seed $seed on; logs are in $RUN"
began=$SECONDS first=$seed failed=()
while ((seed == first || SECONDS - began < 60 * minutes)); do
  log="$RUN/$seed.log"
  if NARAD_CHAOS_SEED="$seed" "$RUN/chaos" --exact cases::round --ignored >"$log" 2>&1; then
    say "seed $seed: ok"
  else
    mv "$RUN/cases-round" "$RUN/$seed"
    grep '^VIOLATION' "$log" >&2 || grep -m 1 -A 1 panicked "$log" >&2 || tail -n 30 "$log" >&2
    say "seed $seed: FAILED, kept in $RUN/$seed. To repeat: scripts/chaos.sh --minutes 0 --seed $seed $layout"
    failed+=("$seed")
  fi
  seed=$((seed + 1))
done
[[ ! -e "$RUN/report.txt" ]] || cat "$RUN/report.txt"
say "seeds $first to $((seed - 1)) in $(((SECONDS - began) / 60)) minutes"
((${#failed[@]} == 0)) || die "seeds that failed: ${failed[*]}" "scripts/chaos.sh --minutes 0 --seed ${failed[0]} $layout"
