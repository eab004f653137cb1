#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] [NARAD_BEFORE=PROGRAM] scripts/package-test.sh [deb] [tarball] [image]
# Builds the packages and uses them: the .deb and the tarball on a minimal Debian that systemd-nspawn boots, the image
# with Podman. All of it runs in namespaces that have no way out and end with the script. Needs root; takes minutes.
# The .deb is upgraded from NARAD_BEFORE, an earlier build, or else from the same program in an earlier revision.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib/lib.sh"

# Far beyond what a busy machine needs, for one wait.
PATIENCE_SECONDS=120

# The release of this machine, whose C library the program was linked with, from this machine's mirror.
debian_tree() {
  local release mirror
  release="$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)"
  TREE="$TARGET_DIR/package-test/$release.tar"
  [[ ! -f "$TREE" ]] || return 0
  mirror="$(debian_mirror)"
  mkdir -p "${TREE%/*}"
  say "making a minimal Debian $release"
  TMPDIR="$RUN" unshare --mount mmdebstrap --quiet --variant=apt --include=systemd-sysv "$release" "$RUN/tree.tar" "$mirror"
  mv "$RUN/tree.tar" "$TREE"
}

outside() {
  ((EUID == 0)) || die "it needs root"
  ensure_packages mmdebstrap=mmdebstrap systemd-nspawn=systemd-container podman=podman runc=runc ip=iproute2 jq=jq
  GROUP="$(findmnt -fn -t cgroup2 -o TARGET)" || die "it needs cgroup2"
  GROUP+="$(sed -n 's/^0:://p' /proc/self/cgroup)/narad-package-$$"
  mkdir "$GROUP"
  RUN="$(scratch_dir narad-package-test)"
  trap 'rm -rf --one-file-system -- "$RUN"; find "$GROUP" -depth -type d -delete' EXIT
  debian_tree
  export RUN TREE NARAD_PACKAGES="$RUN/packages"
  NARAD_REVISION=2 "$ROOT/scripts/package.sh" "$@"
  [[ "$*" != *deb* ]] || NARAD="${NARAD_BEFORE:-${NARAD:-}}" NARAD_REVISION=1 "$ROOT/scripts/package.sh" deb
  local kind
  for kind in "$@"; do
    mkdir "$GROUP/$kind"
    (echo 0 >"$GROUP/$kind/cgroup.procs" && exec timeout --foreground -s KILL $((PATIENCE_SECONDS * 10)) \
      unshare --mount --net --ipc --cgroup --pid --fork --kill-child --mount-proc "$SELF" inside "$kind" </dev/null)
    say "$kind: ok"
  done
}

inside() {
  trap 'say "failed in line $LINENO, called from ${BASH_LINENO[*]}: $BASH_COMMAND"' ERR
  cd "$RUN"
  mount -t tmpfs none /run
  mount -t tmpfs none /dev/shm
  umount --lazy /sys/fs/cgroup
  mount -t cgroup2 none /sys/fs/cgroup
  ip link set lo up
  "test_$1"
}

eventually() {
  local until=$((SECONDS + PATIENCE_SECONDS))
  until "$@" >last 2>&1; do
    ((SECONDS < until)) || die "never succeeded: $*" "$(<last)"
    sleep 0.3
  done
}

# says CODE TEXT COMMAND...: it exits with CODE, and TEXT is in its output.
says() {
  local output code=0
  output="$("${@:3}" 2>&1)" || code=$?
  [[ "$code" == "$1" && "$output" == *"$2"* ]] || die "${*:3}: wanted $1 and '$2', got $code: $output"
}

# on SCRIPT: runs it on the booted machine.
on() { nsenter --all --target "$INIT" env -i PATH=/usr/sbin:/usr/bin HOME=/root DEBIAN_FRONTEND=noninteractive bash -ec "$1"; }

booted() {
  read -r INIT </sys/fs/cgroup/payload/init.scope/cgroup.procs && on 'systemctl is-active multi-user.target'
}

unpack() {
  mkdir "$1"
  tar -xf "$TREE" -C "$1"
  cp -rl packages "$1/"
}

boot() {
  systemd-nspawn --quiet --boot --register=no --keep-unit --private-network --link-journal=no --console=passive \
    --directory "$1" &
  eventually booted
  trap '(($? == 0)) || on "journalctl -n 10 -u narad"' EXIT
}

test_deb() {
  local first='/packages/narad_*-1_*.deb' second='/packages/narad_*-2_*.deb' pid='systemctl show narad -P MainPID' before
  unpack deb
  say "install and purge where no systemd runs"
  says 0 'narad:narad 700' systemd-nspawn --quiet --register=no --keep-unit --pipe --volatile=overlay --directory deb \
    sh -ec "dpkg -i $first; stat -c '%U:%G %a' /var/lib/narad; dpkg --purge narad"
  boot deb

  say "install, start, produce, consume"
  says 0 'systemctl enable --now narad' on "apt-get install -y $first"
  says 3 inactive on 'systemctl is-active narad'
  on 'cd /usr/share; ls man/man1/narad{,-consume}.1.gz narad/{alerts.yml,dashboard.json} doc/narad/{handbook.md,narad.toml,NOTICES} \
    zsh/vendor-completions/_narad fish/vendor_completions.d/narad.fish' >/dev/null
  says 0 narad on 'source /usr/share/bash-completion/completions/narad; complete -p narad'
  on 'systemctl enable --now narad; narad topic create t --partitions 1; printf "one\ntwo\nthree\n" | narad produce t'
  says 0 one on 'narad consume t --count 1'
  before="$(on "$pid")"
  says 0 narad:narad on "stat -c %U:%G /proc/$before"

  say "upgrade"
  on "sed -i s/7422/7500/ /etc/narad/narad.toml; apt-get install -y $second" >/dev/null
  [[ "$(on "$pid")" != "$before" ]]
  on "test /proc/$(on "$pid")/exe -ef /usr/bin/narad"
  on ': </dev/tcp/127.0.0.1/7500'
  says 0 two on 'narad consume t --count 1'

  say "downgrade"
  says 1 'refusing to downgrade' on "dpkg -i $first"
  says 0 '-2 install ok installed' on "dpkg-query -Wf '\${Version} \${Status}' narad"
  on 'narad ping'

  say "remove, and install again"
  says 0 'are kept' on 'apt-get remove -y narad'
  [[ "$(on "$pid")" == 0 && ! -e deb/usr/bin/narad ]]
  says 1 'refusing to downgrade' on "dpkg -i $first"
  on "dpkg -i $second; systemctl is-enabled narad; systemctl start narad; : </dev/tcp/127.0.0.1/7500" >/dev/null
  says 0 three on 'narad consume t --count 1'
  says 3 inactive on "systemctl stop narad; dpkg -i $second; systemctl is-active narad"

  say "purge"
  says 0 'deleting all records' on 'systemctl start narad; apt-get purge -y narad'
  [[ "$(on "$pid")" == 0 ]]
  says 1 '' on 'find /etc /usr /var/lib -name "*narad*" | grep .'
  on 'mkdir /disk; touch /disk/record; ln -s /disk /var/lib/narad'
  says 0 'is a link' on "dpkg -i $first; dpkg --purge narad; test -e /disk/record"
  on 'rm /var/lib/narad; mkdir /var/lib/narad; mount --bind /disk /var/lib/narad'
  says 0 'itself is left' on "dpkg -i $first; dpkg --purge narad; test ! -e /disk/record"
}

as_user() { on "setpriv --reuid 1000 --regid 1000 --clear-groups env HOME=/home/u PATH=/home/u/bin:/usr/bin sh -ec '$1'"; }

test_tarball() {
  unpack tarball
  boot tarball
  on 'install -d -o 1000 /home/u'
  as_user 'tar -xf /packages/narad-*.tar.gz -C ~ --strip-components 1'
  as_user 'grep -q "^==== glommio " ~/share/doc/narad/NOTICES'
  nm tarball/home/u/bin/narad | grep -c narad_shard >/dev/null
  as_user 'echo $$ >~/pid; exec narad serve' &
  local node=$!
  eventually as_user 'narad topic create t --partitions 1'
  says 0 hello as_user 'echo hello | narad produce t; narad consume t --count 1'
  as_user 'test -d ~/.local/share/narad'
  on "kill $(<tarball/home/u/pid)"
  wait "$node"
}

pod() {
  podman --root "$RUN/storage" --storage-driver vfs --runtime runc --cgroup-manager cgroupfs --events-backend none \
    --log-level fatal "$@"
}

# [VOLUME=NAME] [PROFILE=FILE] container NAME OPTION...: starts a node. Podman's own limits may be above what this machine allows.
container() {
  pod run --detach --pull never --network host --pids-limit 0 --ulimit host --volume "${VOLUME:-data}:/var/lib/narad" \
    --security-opt "seccomp=${PROFILE:-packages/seccomp.json}" --name "$@" "$IMAGE" >/dev/null
}

stops_in_order() {
  pod stop --time "$PATIENCE_SECONDS" "$1" >/dev/null
  [[ "$(pod wait "$1")" == 0 ]]
}

test_image() {
  trap '(($? == 0)) || pod logs --latest --tail 10' EXIT
  # Read as an OCI layout, and then as `docker load` reads it.
  pod rmi "$(pod pull --quiet "oci-archive:$(echo packages/*.oci.tar)")" >/dev/null
  pod pull --quiet "docker-archive:$(echo packages/*.oci.tar)" >/dev/null
  IMAGE="$(pod images --format '{{.Repository}}:{{.Tag}}')"
  say "$IMAGE: entry point, health check, SIGTERM"
  container first
  eventually pod healthcheck run first
  [[ "$(stat -c %u "/proc/$(pod inspect --format '{{.State.Pid}}' first)")" == 7420 ]]
  grep -q '^==== glommio ' "/proc/$(pod inspect --format '{{.State.Pid}}' first)/root/usr/share/doc/narad/NOTICES"
  eventually pod exec first narad topic create t --partitions 1
  echo hello | pod exec --interactive first narad produce t
  pod kill --signal STOP first >/dev/null
  says 1 '' pod healthcheck run first
  pod kill --signal CONT first >/dev/null
  stops_in_order first

  say "a new container on the old volume, on all interfaces; a move to one that joins"
  container second --read-only --cap-drop all --security-opt no-new-privileges \
    --env NARAD_LISTEN=0.0.0.0:7420 --env NARAD_INSECURE=true
  printf '%s\n' 'node_id = "n2"' 'data_dir = "/var/lib/narad"' 'listen = "127.0.0.1:7430"' 'join = ["localhost:7420"]' >n2.toml
  chmod 644 n2.toml
  VOLUME=other container joiner --volume "$RUN/n2.toml:/etc/narad/narad.toml:ro"
  eventually pod exec second narad cluster pause
  eventually pod exec second narad cluster move t/0 --to n2
  pod exec second narad cluster moves --wait
  [[ "$(pod exec second narad topic describe t --json | jq -r '.partitions[0].owner')" == n2 ]]
  says 0 hello pod exec second narad consume t --count 1
  stops_in_order joiner
  stops_in_order second

  say "without io_uring it says what is missing"
  jq 'del(.syscalls[] | select(.names | index("io_uring_setup")))' packages/seccomp.json >narrow.json
  PROFILE=narrow.json container third
  [[ "$(pod wait third)" == 1 ]]
  says 0 seccomp pod logs third
}

if [[ "${1:-}" == inside && $$ == 1 ]]; then
  inside "$2"
  exit
fi
(($#)) || set -- deb tarball image
for kind in "$@"; do
  case "$kind" in
  deb | tarball | image) ;;
  -h | --help) sed -n '2,5s/^# //p' "$SELF" && exit 0 ;;
  *) wrong_usage "unknown argument '$kind'" ;;
  esac
done
outside "$@"
