# shellcheck shell=bash
# What the scripts share: where things are, what must be installed, talking to a person, ending
# only processes that were started here. Sourced, never run.
#
# Kept true: nothing is asked, nothing is read from standard input, and no process is signalled
# unless its pid and its start time are both the ones that were written down when it was started.

set -Eeuo pipefail

ROOT="$(cd "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../.." && pwd)"
TARGET_DIR="${CARGO_TARGET_DIR:-$ROOT/target}"
SCRIPT_NAME="$(basename "$0")"
RUST_NEEDED=1.95
export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}"
# It slows a whole build down, and scripts that differed in it would compile everything twice.
export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"
# The nodes of our scripts hold nothing of value, and must also start in a container. The last release ignores
# this variable, and would refuse the flag.
export NARAD_ALLOW_VOLATILE_DISK=true

say() { printf '%s: %s\n' "$SCRIPT_NAME" "$*" >&2; }

# die MESSAGE [HINT]: ends the script with exit code 1.
die() {
  printf '%s: error: %s\n' "$SCRIPT_NAME" "$1" >&2
  if [[ -n "${2:-}" ]]; then printf '%s: hint: %s\n' "$SCRIPT_NAME" "$2" >&2; fi
  exit 1
}

# This comes first, because the rest needs the tools of Linux and a newer bash than a Mac has.
[[ "$(uname -s)" == Linux ]] ||
  die "a Narad node needs Linux, and this is $(uname -s)" "run this in a Linux virtual machine"

# wrong_usage MESSAGE: ends the script with exit code 2.
wrong_usage() {
  printf '%s: %s\n%s: see %s --help\n' "$SCRIPT_NAME" "$1" "$SCRIPT_NAME" "$SCRIPT_NAME" >&2
  exit 2
}

have() { command -v "$1" >/dev/null 2>&1; }

# Scripts that run side by side take turns at apt, and see no half-installed package.
APT_LOCK="$ROOT/scripts/lib/lib.sh"

# ensure_packages COMMAND=PACKAGE...: installs with apt whatever command is missing.
ensure_packages() {
  local pair missing=()
  {
    flock 8
    for pair in "$@"; do
      have "${pair%%=*}" || missing+=("${pair#*=}")
    done
  } 8<"$APT_LOCK"
  install_packages "${missing[@]}"
}

# ensure_libraries MODULE=PACKAGE...: the same for what pkg-config is to find.
ensure_libraries() {
  ensure_packages pkg-config=pkg-config
  local pair missing=()
  for pair in "$@"; do
    pkg-config --exists "${pair%%=*}" || missing+=("${pair#*=}")
  done
  install_packages "${missing[@]}"
}

# install_packages PACKAGE...: with apt, as root or through sudo; none is fine.
install_packages() {
  (($#)) || return 0
  have apt-get || die "missing: $*" "install these packages and start again"
  local as=()
  if ((EUID != 0)); then
    have sudo || die "missing: $*" "as root: apt-get install $*"
    as=(sudo -n)
  fi
  say "installing $*"
  flock -o "$APT_LOCK" "${as[@]}" apt-get update -qq </dev/null >&2 ||
    say "the package lists could not be refreshed; trying with the old ones"
  flock -o "$APT_LOCK" "${as[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
    "$@" </dev/null >&2 ||
    die "could not install $*" "as root: apt-get install $*"
}

# Prints the Debian mirror that apt uses here.
debian_mirror() {
  # shellcheck disable=SC2016
  apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p | grep . ||
    die "apt knows no Debian mirror" "run this on Debian, after apt-get update"
}

# version_at_least HAVE WANTED
version_at_least() { [[ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n1)" == "$2" ]]; }

# ensure_rust [COMPONENT...]: a Rust that is new enough, installed through rustup where there is none.
ensure_rust() {
  export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"
  if ! have cargo; then
    ensure_packages rustup=rustup
    say "installing Rust with rustup"
    rustup toolchain install stable --profile minimal </dev/null >&2 &&
      rustup default stable </dev/null >&2 ||
      die "Rust could not be installed" "install Rust $RUST_NEEDED or newer (https://rustup.rs)"
  fi
  local found
  found="$(cd "$ROOT" && rustc --version | awk '{print $2}')"
  version_at_least "$found" "$RUST_NEEDED" ||
    die "Rust $found is too old, $RUST_NEEDED is needed" "rustup update stable"
  local component
  for component in "$@"; do
    (cd "$ROOT" && cargo "$component" --version >/dev/null 2>&1) && continue
    [[ "$component" == fmt ]] && component=rustfmt
    have rustup || die "cargo $component is missing" "install it beside your Rust"
    say "installing $component"
    (cd "$ROOT" && rustup component add "$component" </dev/null >&2) ||
      die "$component could not be installed" "rustup component add $component"
  done
}

# What a build needs: a C compiler and make (liburing is compiled), git (asked by a build script).
ensure_build_tools() {
  ensure_packages cc=build-essential make=make git=git
  ensure_rust "$@"
}

# compile ARGS OF cargo...: for whatever compiles. It runs at idle priority, so that it starves no test.
compile() { "$ROOT/scripts/lib/idle.sh" cargo "$@"; }

# The commit of the last release. node/tests/operations/releases.rs names it too.
LAST_RELEASE=b389d6ef

# A directory, because every user can open one that another has made in /tmp.
MACHINE_LOCK=/tmp/narad-machine.lock

# lock_machine: waits until no other suite, soak or benchmark runs here, from any clone, and keeps the
# others waiting until this script ends. The scripts that it starts share its lock.
lock_machine() {
  [[ -z "${NARAD_MACHINE_LOCKED:-}" ]] || return 0
  export NARAD_MACHINE_LOCKED=1
  mkdir -p -m 755 "$MACHINE_LOCK"
  {
    if ! flock --wait 1 7; then
      say "another suite, soak or benchmark runs on this machine; waiting for its lock, $MACHINE_LOCK"
      flock 7
    fi
    # A process of its own holds the lock. If the script did, a node that outlives it would inherit the lock.
    (tail --pid=$$ --sleep-interval=0.1 -f /dev/null &>/dev/null &)
  } 7<"$MACHINE_LOCK"
}

# Whether io_uring's rings count as this user's locked memory, as on some kernels, and never for root. If they do, making
# one without any fails with ENOMEM. 425 is io_uring_setup on every architecture.
rings_are_locked_memory() {
  # shellcheck disable=SC2016
  prlimit --memlock=0 perl -e '$params = "\0" x 120; exit !(syscall(425, 1, $params) < 0 && $!{ENOMEM})'
}

# ensure_locked_memory: for a script that starts many nodes. All nodes of a user share one limit, and the usual 8 MiB is
# enough for two or three. Without this check, they would fail only after the build.
ensure_locked_memory() {
  local limit_kib needed_kib=$((64 * 1024))
  limit_kib="$(ulimit -H -l)"
  if [[ "$limit_kib" != unlimited ]] && ((limit_kib < needed_kib)) && rings_are_locked_memory; then
    die "you may lock only $limit_kib KiB of memory, which on this kernel is too little for the io_uring of several nodes" \
      'lift the limit of your shell, and start again: sudo prlimit --pid $$ --memlock=unlimited'
  fi
}

# serve_all_accounts_if_needed: a node without logins does not start on a kernel that cannot say who connects. The tests'
# nodes are then insecure, as the node's own message advises. Call it after the debug build.
serve_all_accounts_if_needed() {
  local checked
  checked="$("$TARGET_DIR/debug/narad" serve --check --json --node-id n1 --data-dir /nowhere --listen 127.0.0.1:1 2>&1 || true)"
  [[ "$checked" == *'"code":"accounts"'* ]] || return 0
  say "this kernel does not say which account connects, so the tests' nodes serve all accounts of this machine"
  export NARAD_INSECURE=true
}

# real_disk DIR: fails when DIR is on a memory file system, where O_DIRECT means nothing.
real_disk() {
  case "$(stat -f -c %T "$1" 2>/dev/null)" in
  tmpfs | ramfs | UNKNOWN | "") return 1 ;;
  *) return 0 ;;
  esac
}

# scratch_dir NAME: makes a new directory on a real disk and prints its path.
scratch_dir() {
  local base
  for base in "${NARAD_SCRATCH:-}" /var/tmp "$TARGET_DIR" "${TMPDIR:-/tmp}"; do
    [[ -n "$base" ]] || continue
    mkdir -p "$base" 2>/dev/null || continue
    if [[ -w "$base" ]] && real_disk "$base"; then
      mktemp -d "$base/$1.XXXXXX"
      return 0
    fi
  done
  die "no writable directory on a real disk was found" "name one: NARAD_SCRATCH=/path $SCRIPT_NAME"
}

# built_program: prints NARAD, or else a release build, or else a debug build.
built_program() {
  local file="${NARAD:-$TARGET_DIR/release/narad}"
  [[ -n "${NARAD:-}" || -x "$file" ]] || file="$TARGET_DIR/debug/narad"
  [[ -x "$file" ]] || die "$file cannot be run" "cargo build --release -p narad, or name a program: NARAD=/path $0"
  readlink -f "$file"
}

# The packages whose own tests the plain form of scripts/test.sh neither builds nor runs. Those of the core and the simulator
# only compute, for minutes, and end alike on every machine. The others would be compiled for a few unit tests.
# shellcheck disable=SC2034
REST_PACKAGES=(narad-{core,sim} narad-{api,shard,control,program,bench,check})

# build_debug [TARGET...]: builds them as the tests do, so that no crate is compiled twice. The
# examples turn on the tests' features. Those include failpoints, so this is never for a release.
build_debug() {
  ensure_build_tools
  compile build --manifest-path "$ROOT/Cargo.toml" --locked --workspace --examples "$@" >&2
}

# program: prints NARAD, or else builds the program and prints that.
program() {
  local profile=debug
  # A tree that has only a release build is spared a second build.
  [[ -x "$TARGET_DIR/debug/narad" || ! -x "$TARGET_DIR/release/narad" ]] || profile=release

  if [[ -z "${NARAD:-}" && "$profile" == debug ]]; then
    build_debug --bin narad || exit
  elif [[ -z "${NARAD:-}" ]]; then
    ensure_build_tools
    compile build --manifest-path "$ROOT/Cargo.toml" --locked --release -p narad >&2 || exit
  fi
  NARAD="${NARAD:-$TARGET_DIR/$profile/narad}" built_program
}

# new_enough PYTHON: whether it is one that pycapnp runs on, and has pip.
new_enough() { "$1" -c 'import sys, venv, pip; sys.exit(sys.version_info < (3, 9))' 2>/dev/null; }

# install_python_packages VENV ARG...: with uv, which takes a tenth of pip's processor time.
install_python_packages() {
  local version=0.13.15 tools="$TARGET_DIR/uv"
  mkdir -p "$tools"
  {
    flock 8
    [[ -x "$tools/$version/bin/uv" ]] || PIP_ROOT_USER_ACTION=ignore "$(readlink -f "$1/bin/python")" -m pip install \
      --quiet --disable-pip-version-check --no-input --upgrade --target "$tools/$version" "uv==$version" >&2
  } 8<"$tools"
  "$tools/$version/bin/uv" pip install --quiet --cache-dir "$tools/cache" --python "$1/bin/python" "${@:2}" >&2 ||
    die "the Python packages could not be installed" "can uv reach its package index? UV_DEFAULT_INDEX names another"
}

# python_environment DIR REQUIREMENTS [PYTHON]: made again only when Python or the file has changed.
python_environment() {
  local python="${3:-python3}" venv="$1" wanted
  # A module is compiled at its first import and kept, since most of a large package is never imported.
  unset PYTHONDONTWRITEBYTECODE
  if ! new_enough "$python"; then
    python=/usr/bin/python3
    new_enough "$python" || install_packages python3 python3-pip
    new_enough "$python" || die "no Python 3.9 or newer with pip was found" "install python3 and python3-pip"
  fi
  wanted="$("$python" --version) $(cksum <"$2")"
  [[ "$(cat "$venv/complete" 2>/dev/null || true)" == "$wanted" ]] && return 0
  say "installing $(grep -c == "$2") Python packages into $venv"
  "$python" -m venv --clear --without-pip "$venv" >&2
  install_python_packages "$venv" --requirement "$2"
  printf '%s\n' "$wanted" >"$venv/complete"
}

# node_environment DIR SOURCE: installs what SOURCE/package-lock.json names, and again only when that file has changed.
node_environment() {
  ensure_packages node=nodejs npm=npm
  cmp -s "$2/package-lock.json" "$1/installed" && return 0
  install -D -t "$1" "$2"/package{,-lock}.json
  npm ci --prefix "$1" --include dev --ignore-scripts --no-audit --no-fund --no-update-notifier --loglevel error ||
    die "the JavaScript packages could not be installed" "can npm reach its registry?"
  cp "$2/package-lock.json" "$1/installed"
}

# prepare_pytest NAME: enters node/tests/NAME and lints it. Sets NARAD (built if none was named), VENV with the
# directory's requirements, and RUN, a scratch directory that goes when the script ends.
prepare_pytest() {
  NARAD="$(program)"
  VENV="$(realpath -m "$TARGET_DIR/$1-tests")"
  python_environment "$VENV" "$ROOT/node/tests/$1/requirements.txt"
  RUN="$(realpath "$(scratch_dir "narad-$1")")"
  trap 'rm -rf -- "$RUN"' EXIT
  export NARAD
  lock_machine
  cd "$ROOT/node/tests/$1"
  "$VENV/bin/ruff" check --quiet --no-cache
  "$VENV/bin/ruff" format --quiet --no-cache --diff
}

# start_time PID: when the kernel started it, in clock ticks; empty when there is no such process.
start_time() {
  local stat
  read -r stat 2>/dev/null <"/proc/$1/stat" || return 0
  stat="${stat##*) }" # the name before it may hold anything
  # shellcheck disable=SC2086
  set -- $stat
  [[ "$1" == Z ]] && return 0 # ended, only not collected yet
  printf '%s\n' "${20}"
}

# remember_process FILE PID: writes down who may be signalled later.
remember_process() { printf '%s %s\n' "$2" "$(start_time "$2")" >"$1"; }

# remembered_pid FILE: prints the pid if that very process is still there.
remembered_pid() {
  local pid started
  [[ -r "$1" ]] && read -r pid started <"$1" || return 1
  [[ -n "$pid" && -n "$started" && "$(start_time "$pid")" == "$started" ]] || return 1
  printf '%s\n' "$pid"
}

# signal_remembered SIGNAL FILE: signals the process written down in FILE, and nobody else.
signal_remembered() {
  local pid
  pid="$(remembered_pid "$2")" || return 1
  kill -s "$1" "$pid" 2>/dev/null
}

# wait_gone FILE SECONDS: waits until the process written down in FILE has ended.
wait_gone() {
  local turns=$(($2 * 10))
  while ((turns-- > 0)); do
    remembered_pid "$1" >/dev/null || return 0
    sleep 0.1
  done
  return 1
}

has_commit() { git -C "$ROOT" cat-file -e "$1^{commit}" 2>/dev/null; }

may_mount() { ((EUID == 0)) && [[ -w /dev/loop-control ]] && unshare --mount --net --pid --fork true 2>/dev/null; }

has_xfs() { grep -qw xfs /proc/filesystems || modprobe -qn xfs 2>/dev/null; }

may_run_chaos() { may_mount && [[ -c /dev/fuse && -c /dev/net/tun ]] && (: >/dev/fuse && : >/dev/net/tun) 2>/dev/null; }

# The seconds for which this machine's processors have been busy. The time of our own children would
# leave out nodes that run detached, and the kernel's work for their disks.
processor_seconds() {
  local user nice system irq softirq
  read -r _ user nice system _ _ irq softirq _ </proc/stat
  printf '%d\n' $(((user + nice + system + irq + softirq) / $(getconf CLK_TCK)))
}

# step NAME COMMAND...: runs it under a heading, with its times. A failure ends the script and names the step.
step() {
  local began=$SECONDS busy_before
  busy_before="$(processor_seconds)"
  printf '\n=== %s\n' "$1"

  # shellcheck disable=SC2064
  trap "say $(printf %q "FAILED in step: $1")" ERR
  "${@:2}"
  trap - ERR

  step_result "$1: ok" "$began" "$busy_before"
}

# step_result TEXT BEGAN BUSY_BEFORE
step_result() {
  printf '=== %s, %d s, %d s of processor time\n' "$1" $((SECONDS - $2)) $(($(processor_seconds) - $3))
}

STAGE_RESULTS=()

# stage NAME COMMAND...: a step after whose failure the script goes on, until it calls report_stages. Sets
# STAGE_EXIT_CODE.
stage() {
  local began=$SECONDS busy_before result=ok
  busy_before="$(processor_seconds)"
  printf '\n=== %s\n' "$1"

  STAGE_EXIT_CODE=0
  "${@:2}" || STAGE_EXIT_CODE=$?
  case "$STAGE_EXIT_CODE" in
  0) ;;
  "$SKIPPED") result=SKIPPED ;;
  *) result=FAILED ;;
  esac

  STAGE_RESULTS+=("$(step_result "$1: $result" "$began" "$busy_before")")
  printf '%s\n' "${STAGE_RESULTS[-1]}"
}

has_stage_failed() { [[ "${STAGE_RESULTS[*]}" == *": FAILED, "* ]]; }

# report_stages [HINT]: lists the stages so far, and ends the script if one has failed.
report_stages() {
  printf '\n'
  printf '%s\n' "${STAGE_RESULTS[@]}"
  if has_stage_failed; then die "not all stages have passed" "${1:-}"; fi
}

# The exit code of a check that this machine does not allow, as automake's.
SKIPPED=77
# The exit code of scripts/test.sh if the build or a cheap check has failed, so that .ci/run ends too.
FAILED_EARLY=3

# skip WHY: ends a check that this machine does not allow.
skip() {
  say "skipped: $1"
  exit "$SKIPPED"
}

# skip_without_debian RELEASE [OPTIONS OF mmdebstrap]: skips if apt cannot get that release from this machine's mirror.
# A trial tells that apart from a failure to install what was fetched.
skip_without_debian() {
  local mirror output
  mirror="$(debian_mirror)"
  output="$(mmdebstrap --simulate --variant=essential "${@:2}" "$1" /dev/null "$mirror" 2>&1)" ||
    skip "Debian $1 cannot be fetched: $(grep -m 1 '^E: ' <<<"$output")"
}

# Only the end of a long log may be kept, so .ci/run collects the failures in this file and prints them last.
export NARAD_FAILURES="${NARAD_FAILURES:-/dev/null}"

# side_by_side SCRIPT...: runs these scripts, three at a time, with NARAD or the program that the tests have built. They
# mostly wait for nodes and downloads. Each one's output comes when it has ended.
side_by_side() {
  lock_machine
  # shellcheck disable=SC2016
  printf '%s\n' "$@" | NARAD="${NARAD:-$TARGET_DIR/debug/narad}" xargs -n 1 -P 3 bash -c '
    output="$("$0/scripts/$2.sh" 2>&1)" && result=ok || { (($? == $1)) && result=SKIPPED || result=FAILED; }
    printf "%s\n--- scripts/%s.sh: %s, %d s\n" "$output" "$2" "$result" "$SECONDS"
    [[ "$result" == FAILED ]] || exit 0
    {
      printf "%s\n" "--- scripts/$2.sh"
      grep -aE -A 20 "^ *not ok |^(FAIL|ERROR): |^Timeout " <<<"$output" | head -n 50
      tail -n 15 <<<"$output"
    } >>"$NARAD_FAILURES"
    exit 1' "$ROOT" "$SKIPPED"
}

# no_arguments ARGS...: for a script that takes none. Its first comment is its help.
no_arguments() {
  case "${1:-}" in
  "") ;;
  -h | --help) sed -n '2,/^set /s/^# \?//p' "$0" && exit 0 ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
}
