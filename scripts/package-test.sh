#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] [NARAD_BEFORE=PROGRAM] scripts/package-test.sh [deb] [tarball] [image]
# Builds the packages and uses them: the .deb and the tarball on a minimal Debian that systemd-nspawn boots, the image
# with Podman. All of it runs in namespaces that have no way out and end with the script. Needs root; takes minutes.
# The .deb is upgraded from NARAD_BEFORE, 0.21.0 or later, and taken back to it. The default is the
# last release, built from the history. Exits with 77 where this machine does not allow the test.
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
  skip_without_debian "$release"
  mirror="$(debian_mirror)"
  mkdir -p "${TREE%/*}"
  say "making a minimal Debian $release"
  TMPDIR="$RUN" unshare --mount mmdebstrap --quiet --variant=apt --include=systemd-sysv "$release" "$RUN/tree.tar" "$mirror"
  mv "$RUN/tree.tar" "$TREE"
}

# Prints the program that the .deb is upgraded from.
earlier_program() {
  if [[ -n "${NARAD_BEFORE:-}" ]]; then
    echo "$NARAD_BEFORE"
  elif has_commit "$LAST_RELEASE"; then
    "$ROOT/scripts/build-old-release.sh" "$LAST_RELEASE"
  else
    say "this clone has no history, so the .deb is upgraded from the same program"
    echo "${NARAD:-}"
  fi
}

# Makes the packages that the .deb is upgraded from and to.
other_debs() {
  local earlier version
  earlier="$(earlier_program)"
  NARAD="$earlier" NARAD_BENCH="" NARAD_REVISION=1 "$ROOT/scripts/package.sh" deb

  # These have today's scripts, another version, and a program that cannot start.
  dpkg-deb --raw-extract "$NARAD_PACKAGES"/narad_*-2_*.deb "$RUN/stub"
  [[ -x "$RUN/stub/usr/bin/narad-bench" ]] || die "the package lacks narad-bench"
  printf '#!/bin/sh\necho "a bad release" >&2\nexit 1\n' >"$RUN/stub/usr/bin/narad"
  for version in 0.18.0 0.19.0 99.0.0; do
    sed -i "s/^Version: .*/Version: $version-1/" "$RUN/stub/DEBIAN/control"
    dpkg-deb -Znone --build "$RUN/stub" "$NARAD_PACKAGES/stub-$version.deb" >/dev/null
  done
}

outside() {
  local groups
  groups="$(findmnt -fn -t cgroup2 -o TARGET || true)"
  GROUP="$groups$(sed -n 's/^0:://p' /proc/self/cgroup)/narad-package-$$"
  if [[ -z "$groups" ]] || ! unshare --mount --net true 2>/dev/null || ! mkdir "$GROUP" 2>/dev/null; then
    skip "it needs root, namespaces and a cgroup2 that it may write"
  fi
  RUN="$(scratch_dir narad-package-test)"
  trap 'rm -rf --one-file-system -- "$RUN"; find "$GROUP" -depth -type d -delete' EXIT

  ensure_packages mmdebstrap=mmdebstrap systemd-nspawn=systemd-container ip=iproute2 jq=jq pgrep=procps
  [[ "$*" != *image* ]] || ensure_packages podman=podman runc=runc
  debian_tree

  export RUN TREE NARAD_PACKAGES="$RUN/packages"
  NARAD_REVISION=2 "$ROOT/scripts/package.sh" "$@"
  [[ "$*" != *deb* ]] || other_debs
  lock_machine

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
  on 'systemctl set-environment NARAD_ALLOW_VOLATILE_DISK=true'
  trap '(($? == 0)) || on "journalctl -n 10 -u narad -u mail-worker"' EXIT
}

FIRST='/packages/narad_*-1_*.deb'
SECOND='/packages/narad_*-2_*.deb'
INSTALL='apt-get install -y --allow-downgrades'

node_pid() { on 'systemctl show narad -P MainPID'; }

# restarts_node SCRIPT: it succeeds, and by then a new process serves with the installed program.
restarts_node() {
  local before
  before="$(node_pid)"
  says 0 '' on "$1; systemctl is-active narad"
  [[ "$(node_pid)" != "$before" ]]
  on "test /proc/$(node_pid)/exe -ef /usr/bin/narad"
}

# spares_node CODE TEXT SCRIPT: like `says`, and the node's process is the same afterwards.
spares_node() {
  local before
  before="$(node_pid)"
  says "$1" "$2" on "$3"
  [[ "$before" != 0 && "$(node_pid)" == "$before" ]]
}

# Each step takes the next job, which shows that the jobs have come through it.
next_job_is() { says 0 "job-$1" on 'narad consume t --count 1'; }

deb_install() {
  say "install, start, produce, consume"
  says 0 'systemctl enable --now narad' on "$INSTALL $FIRST"
  says 3 inactive on 'systemctl is-active narad'
  on 'cd /usr/share; ls man/man1/narad{,-consume}.1.gz narad/{alerts.yml,dashboard.json} doc/narad/{handbook.md,narad.toml,NOTICES} \
    zsh/vendor-completions/_narad fish/vendor_completions.d/narad.fish' >/dev/null
  says 0 narad on 'source /usr/share/bash-completion/completions/narad; complete -p narad'

  on 'systemctl enable --now narad; narad topic create t --partitions 1'
  on 'seq -f job-%g 5 | narad produce t'
  next_job_is 1
  says 0 narad:narad on "stat -c %U:%G /proc/$(node_pid)"
}

deb_upgrade_and_go_back() {
  say "upgrade"
  restarts_node "sed -i s/7422/7500/ /etc/narad/narad.toml; $INSTALL $SECOND"
  on ': </dev/tcp/127.0.0.1/7500'
  next_job_is 2

  say "go back"
  restarts_node "$INSTALL $FIRST"
  says 0 '-1 install ok installed' on "dpkg-query -Wf '\${Version} \${Status}' narad"
  on 'systemctl is-enabled --quiet narad; : </dev/tcp/127.0.0.1/7500'
  next_job_is 3
}

# as_account NAME COMMAND: runs it on the booted machine.
as_account() { on "setpriv --reuid $1 --regid $1 --init-groups $2"; }

deb_other_accounts() {
  say "an upgrade stops before the restart while an account is connected that it would refuse"
  on 'useradd --user-group ann'
  on 'echo "insecure = true" >>/etc/narad/narad.toml; systemctl restart narad; sed -i /^insecure/d /etc/narad/narad.toml'
  on "systemd-run --quiet --unit ann --uid ann bash -c 'exec 3</dev/tcp/127.0.0.1/7420 sleep infinity'"
  eventually on 'test -S "/proc/$(systemctl show ann -P MainPID)/fd/3"'
  spares_node 1 'usermod -aG narad ann' "dpkg -i $SECOND"
  restarts_node 'usermod -aG narad ann; dpkg --configure narad'
  on 'systemctl stop ann'

  say "only the members of the group are served"
  as_account ann 'narad topic create mails'
  says 1 'usermod -aG narad daemon' as_account daemon 'narad topic list'
  says 0 'n1 answers' as_account daemon 'narad ping'
}

deb_worker_unit() {
  say "the worker's unit is refused with a dynamic user, and works with the account that it describes"
  local unit=deb/etc/systemd/system/mail-worker.service
  sed -e '/^LoadCredential=/d; /^Environment=/d' -e 's|/usr/local/bin/send-mail|awk 1|' "$ROOT/node/docs/narad-worker.service" >"$unit"
  on 'echo ann@example.org | narad produce mails; systemctl start mail-worker'
  eventually on 'journalctl -u mail-worker | grep "useradd --system"'

  on "systemctl stop mail-worker; $(sed -n 's/^# *useradd/useradd/p' "$unit"); systemctl start mail-worker"
  eventually on 'journalctl -u mail-worker | grep ann@example.org'
  on 'systemctl stop mail-worker'
}

deb_bad_release() {
  say "a release that cannot start fails the upgrade"
  # Debian's own helper would not start a unit again that has failed and is not enabled.
  on 'systemctl disable --quiet narad'
  says 100 'the node has failed to start' on "$INSTALL /packages/stub-99.0.0.deb"
  says 1 'a bad release' on 'dpkg --configure narad'

  say "going back starts a node that systemd has given up"
  eventually on 'systemctl is-failed narad'
  restarts_node "$INSTALL $SECOND"
  on 'systemctl enable --quiet narad'
  next_job_is 4
}

deb_without_restart() {
  say "no restart against policy-rc.d, for another tree, or of a masked unit"
  on 'printf "#!/bin/sh\nexit 101\n" >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d'
  spares_node 0 'policy-rc.d forbids' "dpkg -i $SECOND"
  on 'echo "#!/bin/sh" >/usr/sbin/policy-rc.d; mkdir -p /other/{etc,usr/lib}'
  on 'cp -r /usr/lib/sysusers.d /other/usr/lib'
  spares_node 0 '' 'DPKG_ROOT=/other DPKG_MAINTSCRIPT_PACKAGE=narad \
    /var/lib/dpkg/info/narad.postinst configure 0.19.0-1'
  spares_node 0 'is masked' "systemctl mask narad; dpkg -i $SECOND; systemctl unmask narad"

  # Nothing forbids it any more.
  restarts_node "dpkg -i $SECOND"
  on 'rm -r /usr/sbin/policy-rc.d /other'
}

deb_refused_downgrades() {
  say "no downgrade below 0.19.0, or after the upgrade is finalised"
  spares_node 1 'needs release 0.19.0 or later' 'dpkg -i /packages/stub-0.18.0.deb'
  on 'narad cluster finalize-upgrade'
  eventually grep oldest_release deb/var/lib/narad/node.json
  spares_node 1 'refusing to downgrade' 'dpkg -i /packages/stub-0.19.0.deb'
  says 0 '-2 install ok installed' on "dpkg-query -Wf '\${Version} \${Status}' narad"
}

# downgrade_to VERSION SETTING NODE_JSON: runs preinst on a tree that has its data in /srv/data.
downgrade_to() {
  mkdir -p other/{etc/narad,srv/data}
  printf '%s\n' '# data_dir = "/var/lib/narad"' "$2" >other/etc/narad/narad.toml
  echo "$3" >other/srv/data/node.json
  DPKG_ROOT="$PWD/other" sh stub/DEBIAN/preinst upgrade 99.0.0-1 "$1"
}

deb_oldest_release() {
  say "the oldest release is read from the configured data directory"
  local plain='data_dir = "/srv/data"'
  local finalised=$'{\n  "format": 2,\n  "oldest_release": "0.20.0"\n}'
  local setting
  for setting in "$plain" "  data_dir='/srv/data' # a disk of its own" '"data_dir" = "srv/data"'; do
    says 1 'needs release 0.20.0' downgrade_to 0.19.0-2 "$setting" "$finalised"
  done
  says 0 '' downgrade_to 0.20.0-1 "$plain" "$finalised"
  says 0 '' downgrade_to 0.100.0-1 "$plain" "$finalised"
  says 0 '' downgrade_to 0.20.0~rc1-1 "$plain" "${finalised/0.20.0/0.20.0-rc1}"
  says 0 '' downgrade_to 0.19.0-2 'data_dir = "/srv/empty"' "$finalised"
  says 0 '' downgrade_to 0.19.0-2 "$plain" '{"format": 1}'
  says 1 'does not say' downgrade_to 0.19.0-2 "$plain" '{"format": 10}'
  says 1 'does not say' downgrade_to 0.19.0-2 "$plain" ''
}

deb_remove() {
  say "remove, and install again"
  says 0 'are kept' on 'apt-get remove -y narad'
  [[ "$(node_pid)" == 0 && ! -e deb/usr/bin/narad ]]
  says 1 'refusing to downgrade' on 'dpkg -i /packages/stub-0.19.0.deb'
  on "dpkg -i $SECOND; systemctl is-enabled narad; systemctl start narad; : </dev/tcp/127.0.0.1/7500" >/dev/null
  next_job_is 5
  says 3 inactive on "systemctl stop narad; dpkg -i $SECOND; systemctl is-active narad"
}

deb_purge() {
  say "purge"
  on 'cp -a /var/lib/narad /disk; systemctl start narad'
  says 0 'deleting all records' on 'apt-get purge -y narad'
  [[ "$(node_pid)" == 0 ]]
  says 1 '' on 'find /etc /usr /var/lib -name "*narad*" | grep .'

  on 'ln -s /disk /var/lib/narad'
  says 0 'is a link' on "dpkg -i $SECOND; dpkg --purge narad; test -e /disk/node.json"
}

deb_purge_of_mount_point() {
  say "a purge of a mount point deletes what Narad made, and nothing else"
  # A new entry in the description of the format fails this test until postrm knows it.
  local entries entry
  entries="$(grep -oP '^DIR/\K\S+' "$ROOT/storage/FORMAT.md" | sed 's/<[a-z]*>/1/g')"
  for entry in $entries; do
    mkdir -p "deb/disk/$(dirname "${entry}x")"
    touch "deb/disk/$entry"
  done

  # The operator has moved data aside, once under a name that Narad uses too.
  on 'cd /disk; mkdir lost+found old; touch notes; cp -a node.json raft partitions old/'
  on 'cd /disk; cp -a old/* aside/'
  local kept
  kept="$(cd deb/disk && find . | grep -P '^\.(/(old|aside|notes|lost\+found)\b|$)' |
    grep -v '^./aside/t1-' | sort)"

  on 'rm /var/lib/narad; mkdir /var/lib/narad; mount --bind /disk /var/lib/narad'
  says 0 '/var/lib/narad/old is kept' on "dpkg -i $SECOND; dpkg --purge narad"
  diff <(echo "$kept") <(cd deb/disk && find . | sort)
  on 'umount /var/lib/narad'
}

# descendant PID NAME: prints the id of the process of this name that PID has started, at any depth.
descendant() {
  local child
  [[ "$(<"/proc/$1/comm")" != "$2" ]] || { echo "$1" && return 0; }
  for child in $(pgrep --parent "$1"); do
    if descendant "$child" "$2"; then return 0; fi
  done
  return 1
}

runs_new_process() { [[ "$(node_pid)" != 0 && "$(node_pid)" != "$1" ]]; }

deb_without_quorum() {
  say "without a quorum the upgrade fails in the end, and the node goes on starting"
  local before upgrade code=0
  on "dpkg -i $SECOND" >/dev/null
  sed -i 's/^peers = \[/&"n2=127.0.0.1:7430", /' deb/etc/narad/narad.toml
  on 'systemctl start --no-block narad'
  eventually runs_new_process 0
  before="$(node_pid)"

  on "dpkg -i $SECOND" >upgrade.log 2>&1 &
  upgrade=$!
  eventually runs_new_process "$before"
  # This signal tells `timeout` that its time is up.
  kill -ALRM "$(descendant "$upgrade" timeout)"
  wait "$upgrade" || code=$?
  [[ "$code" == 1 ]]
  says 0 'is still starting' cat upgrade.log

  say "once the node serves, finishing the upgrade does not restart it"
  on 'systemd-run --quiet --uid narad -p StateDirectory=n2 -p LimitMEMLOCK=infinity \
    narad serve --node-id n2 --data-dir /var/lib/n2 --listen 127.0.0.1:7430 --peers n1=127.0.0.1:7420,n2=127.0.0.1:7430'
  eventually on 'systemctl is-active narad'
  spares_node 0 '' 'dpkg --configure narad'
}

test_deb() {
  deb_oldest_release
  unpack deb
  say "install and purge where no systemd runs"
  says 0 'narad:narad 700' systemd-nspawn --quiet --register=no --keep-unit --pipe --volatile=overlay --directory deb \
    sh -ec "dpkg -i $FIRST; stat -c '%U:%G %a' /var/lib/narad; dpkg --purge narad"

  boot deb
  deb_install
  deb_upgrade_and_go_back
  deb_other_accounts
  deb_worker_unit
  deb_bad_release
  deb_without_restart
  deb_refused_downgrades
  deb_remove
  deb_purge
  deb_purge_of_mount_point
  deb_without_quorum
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
  says 1 'uid 1001' on 'setpriv --reuid 1001 /home/u/bin/narad topic list'
  says 0 hello as_user 'echo hello | narad produce t; narad consume t --count 1'
  says 1 'needs two living nodes' as_user 'narad-bench cluster'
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
    --env NARAD_ALLOW_VOLATILE_DISK --security-opt "seccomp=${PROFILE:-packages/seccomp.json}" --name "$@" "$IMAGE" >/dev/null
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
  says 1 'uid 1000' pod exec --user 1000 first narad topic list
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

  say "with the host's files of accounts, it serves a group of the host"
  echo 'ann:x:1000:1000::/:/bin/sh' >passwd
  echo 'queue:x:4200:ann' >group
  chmod 644 passwd group
  VOLUME=shared container shared --user 7420:4200 --volume "$RUN/passwd:/etc/passwd:ro" --volume "$RUN/group:/etc/group:ro"
  eventually pod exec --user 1000 shared narad topic list
  stops_in_order shared

  say "in a user namespace, as without root, it serves the account that is root there, and none from outside"
  chmod 755 "$RUN"
  VOLUME=mapped container mapped --uidmap 0:100000:65536 --gidmap 0:100000:65536
  eventually pod healthcheck run mapped
  eventually pod exec mapped narad topic list
  local program
  program="/proc/$(pod inspect --format '{{.State.Pid}}' mapped)/exe"
  setpriv --reuid 100000 /proc/self/fd/3 topic list 3<"$program"
  says 1 'outside its user namespace' "$program" topic list
  stops_in_order mapped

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
  -h | --help) sed -n '2,6s/^# //p' "$SELF" && exit 0 ;;
  *) wrong_usage "unknown argument '$kind'" ;;
  esac
done
outside "$@"
