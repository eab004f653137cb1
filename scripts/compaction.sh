#!/usr/bin/env bash
# usage: scripts/compaction.sh
# Measures what compaction costs. A million jobs of 1 KiB pass through one partition with --delete-acked: once without
# delayed jobs, and once with one in 1,000 delayed by a day. Prints the bytes that the node's process wrote for each byte
# produced, and the space that is left. Fails above 1.1, or if the space is not back within a minute.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
ensure_packages curl=curl
JOBS=1000000
narad="$(program)"
lock_machine
dir="$(scratch_dir compaction)"
port="$("$ROOT/scripts/lib/ports.sh" "$dir")"
http="127.0.0.1:$((port + 2))"
export NARAD_SERVER="127.0.0.1:$port"

"$narad" serve --node-id a --data-dir "$dir/a" --listen "$NARAD_SERVER" --http "$http" --peers "a=$NARAD_SERVER" \
  --shards 1 --cpus none >"$dir/log" 2>&1 &
node=$!
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
curl -fso /dev/null --retry 30 --retry-delay 1 --retry-all-errors "http://$http/readyz" ||
  die "the node did not start: $(tail -n 1 "$dir/log")"

written_bytes() { awk '$1 == "write_bytes:" { print $2 }' "/proc/$node/io"; }
used_kib() { du -sk "$dir/a/partitions" 2>/dev/null | cut -f1 || true; }

for delayed in 0 1; do
  topic="delayed-$delayed" before="$(written_bytes)"
  "$narad" topic create "$topic" --partitions 1 --delete-acked >/dev/null
  "$narad" consume "$topic" --follow --buffered --count $((JOBS - delayed * JOBS / 1000)) >/dev/null 2>>"$dir/log" &
  consumer=$!
  for ((sent = 0; sent < JOBS; sent += 1000)); do
    ((!delayed)) || "$narad" produce "$topic" --count 1 --size 1KiB --delay 1d
    "$narad" produce "$topic" --count $((1000 - delayed)) --size 1KiB
  done 2>>"$dir/log"
  wait "$consumer"
  sleep 60
  permille=$((($(written_bytes) - before) * 1000 / (JOBS * 1024)))
  printf '%d in 1,000 delayed: %d.%03d bytes written for each byte produced; %d KiB are left\n' \
    "$delayed" $((permille / 1000)) $((permille % 1000)) "$(used_kib)"
  ((permille <= 1100 && $(used_kib) <= 2 * delayed * JOBS / 1000 + 64 * 1024)) || die "a bar is missed"
done
