#!/bin/busybox sh
# shellcheck shell=dash
# The first and only program of the guest that scripts/arm.sh boots. It runs each check, and switches the machine off.

PEERS=n1=127.0.0.1:7420,n2=127.0.0.1:7430

start_machine() {
  /bin/busybox --install -s /bin
  export PATH=/bin HOME=/data
  mount -t proc proc /proc
  mount -t sysfs sys /sys
  mount -t devtmpfs dev /dev
  mkdir -m 1777 /dev/shm

  for module in /modules/*; do insmod "$module"; done
  ip link set lo up
  soon mount -t ext4 /dev/vda /data
  cd /data || exit
}

# soon COMMAND...: tries it for two minutes of the guest's time, and shows the last failure.
soon() {
  for _ in $(seq 600); do
    "$@" >/dev/null 2>&1 && return
    sleep 0.2
  done
  "$@"
}

# serve ID DIR PORT ARG...: starts a node, and notes its process.
serve() {
  local id="$1" dir="$2" port="$3"
  shift 3
  narad serve --node-id "$id" --data-dir "$dir" --listen "127.0.0.1:$port" --http "127.0.0.1:$((port + 2))" \
    --shards 1 "$@" 2>>"$id.log" &
  echo $! >>pids
}

get() { wget -q -O - "http://127.0.0.1:$(($1 + 2))$2"; }

kill_nodes() {
  [ -f pids ] || return 0
  for pid in $(cat pids); do
    kill -KILL "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  rm pids
}

same_lines() { [ "$(sort "$1" | md5sum)" = "$(sort "$2" | md5sum)" ]; }

is_owner() { narad topic describe moved --json | grep -q "\"owner\": *\"$1\""; }

the_machine() {
  grep -m 1 KernelPageSize /proc/self/smaps | grep -w 16
  narad serve --check --node-id n1 --listen 127.0.0.1:7420 --peers "$PEERS" --data-dir checked
}

# An ordinary user runs the node, with just the locked memory that the node asks for.
a_job() {
  mkdir -p /etc user
  echo "narad:x:7420:7420::/data/user:/bin/sh" >/etc/passwd
  chown 7420 user
  needed_kib="$( (ulimit -l 64 && su narad -c 'narad dev') 2>&1 | sed -n 's/.*`ulimit -l \([0-9]*\)`.*/\1/p')"
  echo "note: a node asks for $needed_kib KiB of locked memory"

  (ulimit -l "$needed_kib" && exec su narad -c 'exec narad dev') 2>dev.log &
  echo $! >>pids
  soon narad topic create jobs
  echo hello | narad produce jobs
  narad work jobs --count 1 -- grep hello
  [ "$(grep -c -e 'locked memory' -e 'registering buffers' dev.log)" = 0 ]
}

# From 1 KiB on, the log's checksum must take less than half the instructions of a call for every 8 bytes.
the_checksum() {
  checksum_cost >costs
  awk '{ print "note:", $1, "bytes take", $2, "instructions, and", $3, "with the crate crc32c" }
    $1 >= 1024 && 2 * $2 >= $3 { is_slow = 1 }
    END { exit is_slow }' costs
}

data_from_x86() {
  narad verify x86
  serve n1 x86 7420 --restored=false
  soon get 7420 /readyz
  narad consume lines --count "$(wc -l <lines)" >got
  same_lines lines got
}

# Writes numbered lines to a topic until the file `stop` exists, and adds those that were confirmed to `confirmed`.
write_until_stopped() {
  round=0
  until [ -f stop ]; do
    round=$((round + 1))
    seq 100 | sed "s/^/$2-$round-/" >batch
    narad produce "$1" --timeout 10 <batch || return
    cat batch >>confirmed
  done
}

a_move_under_writes() {
  serve n1 n1 7420 --peers "$PEERS"
  serve n2 n2 7430 --peers "$PEERS"
  soon get 7420 /readyz
  soon get 7430 /readyz
  narad cluster pause
  narad topic create moved --partitions 1
  for _ in $(seq 12); do cat lines; done >confirmed
  narad produce moved <confirmed

  if is_owner n1; then source_port=7420 target=n2; else source_port=7430 target=n1; fi
  write_until_stopped moved moving &
  writer=$!
  soon grep -q moving confirmed
  narad cluster move moved/0 --to "$target"
  soon is_owner "$target"
  touch stop
  wait "$writer"

  get "$source_port" /metrics | grep '^narad_copy_lent_bytes_total [1-9]' | sed 's/^/note: /' | grep .
  narad consume moved --count "$(wc -l <confirmed)" >got
  same_lines confirmed got
}

# The cryptography has code of its own for each kind of processor.
an_encrypted_move() {
  narad cert ca --certs-dir certs
  narad cert node n1 n2 --certs-dir certs
  export NARAD_CERTS_DIR=/data/certs NARAD_ACCESS=off
  serve n1 secure-n1 7420 --peers "$PEERS"
  serve n2 secure-n2 7430 --peers "$PEERS"
  soon narad cluster pause
  narad topic create moved --partitions 1
  narad produce moved <lines

  if is_owner n1; then target=n2; else target=n1; fi
  soon narad cluster move moved/0 --to "$target"
  soon is_owner "$target"
  narad replay moved >got
  same_lines lines got
}

a_kill_under_writes() {
  serve n1 n1 7420 --peers "$PEERS"
  serve n2 n2 7430 --peers "$PEERS"
  soon narad topic create killed --partitions 2
  rm -f stop confirmed
  write_until_stopped killed killed &
  writer=$!
  soon grep -q killed-3- confirmed
  kill_nodes
  wait "$writer" || true

  narad verify n1
  narad verify n2
  serve n1 n1 7420 --peers "$PEERS"
  serve n2 n2 7430 --peers "$PEERS"
  soon has_all_confirmed killed
}

has_all_confirmed() {
  narad replay "$1" >got
  awk 'NR == FNR { stored[$0]; next } !($0 in stored) { exit 1 }' got confirmed
}

start_machine
echo "Linux $(uname -r) on $(uname -m)"
result="all checks have passed"

for check in the_machine a_job the_checksum data_from_x86 a_move_under_writes an_encrypted_move a_kill_under_writes; do
  rm -f ./*.log
  # A subshell that is part of a condition would ignore `set -e`.
  (trap kill_nodes EXIT; set -ex; "$check") >output 2>&1
  # shellcheck disable=SC2181
  if [ $? = 0 ]; then
    echo "ok: $check"
    grep '^note: ' output
  else
    result="a check has failed"
    echo "FAILED: $check"
    tail -n 20 output ./*.log | cut -c 1-300
  fi
done

echo "$result"
cd / && umount /data
poweroff -f
