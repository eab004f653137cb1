#!/usr/bin/env bash
# usage: NARAD=PROGRAM scripts/handbook.sh
# Runs the `sh` blocks of the cluster guide, the drain guide and the handbook, in one script, against six machines.
# Before that, it lets each step of the handbook fail in turn, and checks that its block stops there.
#
# A machine is a set of namespaces with a systemd of its own, which knows only the guides' units. It sees
# this machine's /usr through an overlay, and /proc/sys and /sys read-only. The network between them has no
# way out. `ssh` and `scp` enter the namespaces. Everything ends with the outermost one. Needs root.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib/lib.sh"
DOCS="$ROOT/node/docs"
HANDBOOK="$DOCS/guides/handbook.md"

# Far beyond what a busy machine needs.
PATIENCE_SECONDS=900

outside() {
  [[ -x "${NARAD:-}" ]] || die "NARAD names no program" "NARAD=target/debug/narad scripts/handbook.sh"
  local groups
  groups="$(findmnt -fn -t cgroup2 -o TARGET || true)"
  GROUP="$groups$(sed -n 's/^0:://p' /proc/self/cgroup)/narad-handbook-$$"
  if [[ -z "$groups" ]] || ! unshare --mount --net true 2>/dev/null || ! mkdir "$GROUP" 2>/dev/null; then
    skip "it needs root, namespaces and a cgroup2 that it may write"
  fi
  lock_machine
  RUN="$(scratch_dir narad-handbook)"
  trap 'rm -rf --one-file-system -- "$RUN"; find "$GROUP" -depth -type d -delete' EXIT
  ensure_packages systemctl=systemd ip=iproute2 curl=curl jq=jq useradd=passwd setpriv=util-linux strip=binutils
  strip -o "$RUN/narad" "$NARAD"
  export RUN GROUP
  # On a disk that keeps its data, the guides' commands must work without that permission.
  if NARAD_ALLOW_VOLATILE_DISK=false "$NARAD" serve --check --node-id n1 --data-dir "$RUN/n1" \
    --listen 127.0.0.1:7420 --peers n1=127.0.0.1:7420 &>/dev/null; then
    export PERMISSION=NARAD_ALLOW_VOLATILE_DISK=false
  else
    export PERMISSION=NARAD_ALLOW_VOLATILE_DISK=true
  fi
  if ! timeout -s KILL "$PATIENCE_SECONDS" unshare --mount --net --pid --fork --kill-child --mount-proc \
    "$SELF" workstation >"$RUN/output" 2>&1 </dev/null; then
    tail -n 12 "$RUN"/n?/var/log/* >&2 || true
    tail -n 50 "$RUN/output" >&2
    die "a command of the handbook failed"
  fi
  local part
  for part in "n4 is out of the cluster" "bills/0 stays where it is" "no more moves are started" \
    "restored into the new cluster drill" "nothing was changed" "n5 is given up" "handed to the cluster" "n2 is given up" \
    "n5 may be stopped" "the upgrade is finalised" "n3 is the only voter now" "n6 is given up"; do
    grep -qF "$part" "$RUN/output" || die "no command has said: $part"
  done
  say "every command of the handbook does what it says"
}

# machine N: becomes its systemd.
machine() {
  local root="$RUN/n$1" dir
  mkdir -p "$root"/{usr,proc,sys,dev,run,tmp,layer,old,var/{lib/{narad,disk},log,tmp},etc/{narad,systemd/system}}
  mount --bind "$root" "$root"
  cd "$root"
  for dir in bin sbin lib lib64; do ln -s "usr/$dir" "$dir"; done
  for dir in dev run layer; do mount -t tmpfs -o mode=755 none "$dir"; done
  mkdir layer/{upper,work}
  mount -t overlay -o lowerdir=/usr,upperdir=layer/upper,workdir=layer/work none usr
  cp -a /dev/{null,zero,random,urandom} dev/
  # The data directory is a disk of its own, which cannot be renamed.
  mount --bind var/lib/disk var/lib/narad
  mount -t proc none proc
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs -o ro none sys
  mount -t cgroup2 none sys/fs/cgroup
  echo 'root:x:0:0::/:/bin/sh' >etc/passwd
  echo 'root:x:0:' >etc/group
  # The kernel counts locked memory for each user id, over all namespaces. Where LimitMEMLOCK cannot be raised, the
  # nodes of all machines would share 8 MiB, which is enough for three. So each machine has system users of its own.
  printf 'SYS_UID_MIN %d\nSYS_UID_MAX %d\n' $((500 + 10 * $1)) $((509 + 10 * $1)) >etc/login.defs
  touch etc/machine-id
  for dir in sysinit basic multi-user network-online; do echo '[Unit]' >"etc/systemd/system/$dir.target"; done
  # There is no journal.
  printf '[Manager]\nDefaultStandardOutput=null\n' >etc/systemd/system.conf
  echo "DefaultEnvironment=$PERMISSION" >>etc/systemd/system.conf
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

ssh() {
  # A real reboot would end the machine's namespaces.
  [[ "${*:2}" != "systemctl reboot" ]] || set -- "$1" systemctl restart --no-block narad
  nsenter --all --target "$(<"$RUN/$1.pid")" env -i PATH=/usr/sbin:/usr/bin "$PERMISSION" sh -c "${*:2}"
}
scp() {
  local to="${*: -1}"
  cp "${@:1:$#-1}" "/proc/$(<"$RUN/${to%%:*}.pid")/root${to#*:}"
}

# An operator ends a --watch with ctrl-c after a while.
narad() {
  if [[ "$*" == *--watch* ]]; then timeout --preserve-status -s INT 3 ./narad "$@"; else ./narad "$@"; fi
}

# block N: the handbook's Nth block of commands.
block() { awk -v wanted="$1" '/^```/ { inside = $0 == "```sh" && ++count == wanted; next } inside' "$HANDBOOK"; }

# with_failure BLOCK LINE: runs a block as an operator's shell would, with commands that only note their line in
# `called`, and fail in that line.
with_failure() {
  rm -f called
  # shellcheck disable=SC2016
  failing="$2" nodes="n1 n2" node=n1 spare=n4 new_id=n6 address=host old=old new=new backup=name timeout 10 bash -c '
    step() { echo "${BASH_LINENO[1]}" >>called && ((BASH_LINENO[1] != failing)) && echo saved; }
    ssh() { step; }; scp() { step; }; narad() { step; }; prepare() { step; }; deploy() { step; }
    incarnation() { step && echo "$BASHPID"; }; sleep() { :; }
    source "$0"' "$1" >/dev/null
}

check_that_blocks_stop() (
  mkdir blocks && cd blocks
  touch name-n{1,2}.tar
  local number line status
  for ((number = 1; number <= $(grep -c '^```sh$' "$HANDBOOK"); number++)); do
    block "$number" >block
    with_failure ./block 0
    for line in $(sort -nu called); do
      status=0
      with_failure ./block "$line" || status=$?
      # A block that repeats the step runs into the timeout, whose status is 124.
      [[ "$status" == 1 && "$(sed -n "/^$line\$/,\$p" called | sort -u)" == "$line" ]] ||
        die "block $number of the handbook goes on after this fails: $(sed -n "${line}p" block)"
    done
  done
)

# What the pages' `<!-- test: … -->` lines ask for: what happens to machines, and what is promised of them.
lose() {
  local node
  for node in "$@"; do
    ssh "$node" 'systemctl kill -s KILL narad; systemctl stop narad; umount /var/lib/narad'
  done
}
find_disk() { ssh "$1" mount --bind /var/lib/disk /var/lib/narad; }
# replace_disk NODE: systemd starts it on the new disk, and gives up after one refusal instead of ten.
replace_disk() {
  lose "$1"
  # shellcheck disable=SC2016
  ssh "$1" 'disk=$(mktemp -d /var/lib/disk.XXX) && mkdir $disk/lost+found && mount --bind $disk /var/lib/narad'
  printf '[Unit]\nStartLimitBurst=1\n' >"$1/etc/systemd/system/narad.service.d/limit.conf"
  ssh "$1" 'systemctl daemon-reload && systemctl reset-failed narad && systemctl start --no-block narad'
  until ssh "$1" systemctl is-failed narad; do sleep 0.5; done
  [[ "$(ssh "$1" tail -n 3 /var/log/narad)" == *"another data directory"* ]]
}
member() { narad cluster members --json | jq -r --arg id "$1" ".members[] | select(.id == \$id) | .$2"; }
votes() { until [[ "$(member "$1" role)" =~ voter|leader ]]; do sleep 0.5; done; }
# wait_dead ID: also sets `deaths`, which an operator reads in the list of the loss.
wait_dead() {
  until [[ "$(member "$1" status)" == dead ]]; do sleep 0.5; done
  deaths="$(narad cluster forget "$1" --dry-run | sed -n 's/.* --deaths \([0-9]*\) .*/\1/p')"
}
give_up() {
  local id
  for id in "$@"; do
    wait_dead "$id"
    narad cluster forget "$id" --accept-loss --deaths "$deaths"
  done
}
wait_ready() {
  local node
  for node in "$@"; do ssh "$node" systemctl start narad; done
}
# Stores a job on the disk of n2, which is restored alone later. That loses what has reached n2 since the backup, so the
# job must neither wait in another node's ingress WAL, nor lie on n5, whose jobs are salvaged to any node.
save_job() {
  local partition
  partition="$(narad topic describe bills --json | jq '[.partitions[] | select(.owner == "n2")][-1].index')"
  echo saved | narad produce bills --partition "$partition"
  until has_saved; do sleep 0.5; done
}
has_saved() { narad peek bills | grep -ax saved; }
# An upgrade to a program that fails its check touches no node.
fail_upgrade() {
  local before
  processes() { for node in n1 n2 n3 n5; do ssh "$node" 'systemctl show narad -p MainPID && ls -i /usr/bin/narad'; done; }
  before="$(processes)"
  mkdir faulty
  printf '#!/bin/sh\nexit 2\n' | install /dev/stdin faulty/narad
  if bash -c "$(declare -f ssh scp deploy); set -e; deploy n1 faulty/narad"; then die "a faulty program was installed"; fi
  ssh n1 grep -x "'exit 2'" /usr/bin/narad.new
  [[ "$(processes)" == "$before" ]]
}
# The steps of security.md, on n3, n7 and the worker. Afterwards, HTTP clients and the worker still reach n3.
replace_authority() {
  local node place
  distribute() { for place in n{3,7}:/etc/narad/certs/ n3:/etc/mail-worker/; do scp certs/ca.crt "$place"; done; }
  narad cert ca --rotate
  distribute
  ssh n3 systemctl restart mail-worker
  narad cert node n3 n7 --renew
  for node in n3 n7; do scp certs/node."$node".* "$node":/etc/narad/certs/; done
  sed -i '/^-----END/q' certs/ca.crt
  distribute
  for node in n3 n7; do ssh "$node" systemctl restart narad; done
  curl -fsS --cacert certs/ca.crt https://10.0.0.3:7422/healthz
  echo renewed | narad produce mails
  until grep -x 'mail to renewed' n3/var/log/worker; do sleep 0.5; done
}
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
  export HOME="$RUN" # keeps the caller's saved contexts out
  ip link set lo up
  ip link add switch type bridge
  ip addr add 10.0.0.100/24 dev switch
  ip link set switch up
  check_that_blocks_stop
  local n
  for n in 1 2 3 4 5; do boot "$n"; done
  cp "$DOCS"/narad{,-worker}.service .
  sed -n 's/^<!-- test: \(.*\) -->$/\1/p; /^ *```sh$/,/^ *```$/{/```/!p}' "$DOCS"/guides/{cluster,drain,handbook}.md >commands
  # An operator copies this number from the dry run. It varies, since a slow restart counts as a death too.
  # shellcheck disable=SC2016
  sed -i 's/--deaths [0-9]\+/--deaths $deaths/' commands
  set -x
  source commands
}

case "${1:-}" in
"") outside ;;
workstation | machine) [[ $$ == 1 ]] || wrong_usage "that is a step of the script itself" && "$@" ;;
-h | --help) sed -n '2,8s/^# \?//p' "$SELF" ;;
*) wrong_usage "unknown argument '$1'" ;;
esac
