#!/usr/bin/env bash
# usage: NARAD=PROGRAM scripts/handbook.sh
# Runs the `sh` blocks of the cluster guide, the drain guide and the handbook, in one script, against five machines.
#
# A machine is a set of namespaces with a systemd of its own, which knows only the guides' units. It sees
# this machine's /usr through an overlay, and /proc/sys and /sys read-only. The network between them has no
# way out. `ssh` and `scp` enter the namespaces. Everything ends with the outermost one. Needs root.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib.sh"
DOCS="$ROOT/node/docs"

# Far beyond what a busy machine needs.
PATIENCE_SECONDS=600

outside() {
  [[ -x "${NARAD:-}" ]] || die "NARAD names no program" "NARAD=target/debug/narad scripts/handbook.sh"
  local groups
  groups="$(findmnt -fn -t cgroup2 -o TARGET || true)"
  GROUP="$groups$(sed -n 's/^0:://p' /proc/self/cgroup)/narad-handbook-$$"
  if [[ -z "$groups" ]] || ! unshare --mount --net true 2>/dev/null || ! mkdir "$GROUP" 2>/dev/null; then
    say "it needs root, namespaces and a cgroup2 that it may write"
    exit "$SKIPPED"
  fi
  RUN="$(scratch_dir narad-handbook)"
  trap 'rm -rf --one-file-system -- "$RUN"; find "$GROUP" -depth -type d -delete' EXIT
  ensure_packages systemctl=systemd ip=iproute2 curl=curl jq=jq useradd=passwd strip=binutils
  strip -o "$RUN/narad" "$NARAD"
  export RUN GROUP
  if ! timeout -s KILL "$PATIENCE_SECONDS" unshare --mount --net --pid --fork --kill-child --mount-proc \
    "$SELF" workstation >"$RUN/output" 2>&1 </dev/null; then
    tail -n 12 "$RUN"/n?/var/log/* >&2 || true
    tail -n 50 "$RUN/output" >&2
    die "a command of the handbook failed"
  fi
  local part
  for part in "n4 is out of the cluster" "bills/0 stays where it is" "no more moves are started" \
    "restored into the new cluster drill" "nothing was changed" "n5 is given up" "handed to the cluster" "n3 is the only voter now" "n2 is given up"; do
    grep -qF "$part" "$RUN/output" || die "no command has said: $part"
  done
  say "every command of the handbook does what it says"
}

# machine N: becomes its systemd.
machine() {
  local root="$RUN/n$1" dir
  mkdir -p "$root"/{usr,proc,sys,dev,run,tmp,layer,old,var/{lib,log,tmp},etc/{narad,systemd/system}}
  mount --bind "$root" "$root"
  cd "$root"
  for dir in bin sbin lib lib64; do ln -s "usr/$dir" "$dir"; done
  for dir in dev run layer; do mount -t tmpfs -o mode=755 none "$dir"; done
  mkdir layer/{upper,work}
  mount -t overlay -o lowerdir=/usr,upperdir=layer/upper,workdir=layer/work none usr
  cp -a /dev/{null,zero,random,urandom} dev/
  mount -t proc none proc
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs -o ro none sys
  mount -t cgroup2 none sys/fs/cgroup
  echo 'root:x:0:0::/:/bin/sh' >etc/passwd
  echo 'root:x:0:' >etc/group
  touch etc/machine-id
  for dir in sysinit basic multi-user network-online; do echo '[Unit]' >"etc/systemd/system/$dir.target"; done
  # There is no journal.
  printf '[Manager]\nDefaultStandardOutput=null\n' >etc/systemd/system.conf
  mkdir etc/systemd/system/{narad,mail-worker}.service.d
  printf '[Service]\nStandardOutput=append:/var/log/worker\n' >etc/systemd/system/mail-worker.service.d/log.conf
  printf '[Service]\nStandardError=append:/var/log/narad\n' >etc/systemd/system/narad.service.d/log.conf
  # Small nodes with short waits.
  printf 'Environment=NARAD_%s\n' CPUS=none SHARDS=1 HEARTBEAT_MS=250 MOVE_LEASE_MS=3s CLOCK_DRIFT_MS=200 \
    DEAD_AFTER_MS=4s PLANNER_TICK_MS=1s SEGMENT_BYTES=16MiB >>etc/systemd/system/narad.service.d/log.conf
  pivot_root . old
  umount --lazy old
  # As on a real machine. systemd passes a service's credentials through a mount there.
  mount --make-shared /run
  exec env -i container=narad SYSTEMD_UNIT_PATH=/etc/systemd/system SYSTEMD_GENERATOR_PATH=/none \
    /lib/systemd/systemd --unit=multi-user.target
}

boot() {
  local node="n$1" parent init=""
  mkdir "$GROUP/$node"
  (echo 0 >"$GROUP/$node/cgroup.procs" && exec unshare --mount --net --pid --ipc --uts --cgroup --fork "$SELF" machine "$1") &
  parent=$!
  until [[ -S "/proc/$init/root/run/systemd/private" && -d "/proc/$init/root/layer" ]]; do
    sleep 0.1
    kill -0 "$parent"
    init="$(cat "$GROUP/$node/init.scope/cgroup.procs" 2>/dev/null | grep -vxm1 "$parent" || true)"
  done
  echo "$init" >"$RUN/$node.pid"
  ip link add "$node" type veth peer eth0 netns "$init"
  ip link set "$node" master switch up
  ssh "$node" "ip link set lo up && ip addr add 10.0.0.$1/24 dev eth0 && ip link set eth0 up"
}

ssh() { nsenter --all --target "$(<"$RUN/$1.pid")" env -i PATH=/usr/sbin:/usr/bin sh -c "${*:2}"; }
scp() { cp "$1" "/proc/$(<"$RUN/${2%%:*}.pid")/root${2#*:}"; }

# An operator ends a --watch with ctrl-c after a while.
narad() {
  if [[ "$*" == *--watch* ]]; then timeout --preserve-status -s INT 3 ./narad "$@"; else ./narad "$@"; fi
}

# What the pages' `<!-- test: … -->` lines ask for: what happens to machines, and what is promised of them.
lose() {
  local node
  for node in "$@"; do
    ssh "$node" 'systemctl kill -s KILL narad; systemctl stop narad; mv /var/lib/narad /var/lib/lost'
  done
}
find_disk() { ssh "$1" mv /var/lib/lost /var/lib/narad; }
owned() { [[ "$(narad cluster members --json | jq '.members[].owned' | xargs)" == "$*" ]]; }
# mailed N: the worker has run so many jobs, each of them once.
mailed() {
  until (($(sort -u n3/var/log/worker | grep -c '^mail to') >= $1)); do
    sleep 0.5
    [[ "$(ssh n3 systemctl show mail-worker -p NRestarts)" == NRestarts=0 ]]
  done
  (($(grep -c '^mail to' n3/var/log/worker) == $1))
}
stays_down() {
  local state
  for _ in ended started-again; do
    while state="$(ssh "$1" systemctl show narad -p ActiveState -p Result -p NRestarts | sort | xargs)" &&
      [[ "$state" =~ =(active|deactivating) ]]; do sleep 0.2; done
    [[ "$state" == "ActiveState=inactive NRestarts=0 Result=success" ]]
    ssh "$1" systemctl start narad
  done
}

workstation() {
  cd "$RUN"
  unset NARAD_SERVER http_proxy HTTP_PROXY all_proxy ALL_PROXY XDG_CONFIG_HOME
  export HOME="$RUN" # the guide saves a context
  ip link set lo up
  ip link add switch type bridge
  ip addr add 10.0.0.100/24 dev switch
  ip link set switch up
  local n
  for n in 1 2 3 4 5; do boot "$n"; done
  cp "$DOCS"/narad{,-worker}.service .
  sed -n 's/^<!-- test: \(.*\) -->$/\1/p; /^ *```sh$/,/^ *```$/{/```/!p}' "$DOCS"/guides/{cluster,drain,handbook}.md >commands
  set -x
  source commands
}

case "${1:-}" in
"") outside ;;
workstation | machine) [[ $$ == 1 ]] || wrong_usage "that is a step of the script itself" && "$@" ;;
-h | --help) sed -n '2,7s/^# \?//p' "$SELF" ;;
*) wrong_usage "unknown argument '$1'" ;;
esac
