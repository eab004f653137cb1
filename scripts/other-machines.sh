#!/usr/bin/env bash
# usage: scripts/other-machines.sh [fast | user] [ARGS OF cargo nextest run]
# Finds tests whose verdict depends on the machine. It clones the last commit into the temporary directory, under a path
# with a space, and runs the tests there twice:
#
#   user   scripts/test.sh --all, as the user nobody
#   fast   Rust, Python and Node.js, as root: optimised nodes with debug assertions, a disk in memory, two at a time
#
# With further arguments, only the Rust tests that they select run. It needs root and 16 GiB of memory. The user nobody
# cannot install packages, so run scripts/test.sh --all once before.
#   NARAD_KEEP=DIR   work in this directory and keep it, so that the next run builds only what has changed
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

RUNS=(user fast)
case "${1:-}" in
fast | user) RUNS=("$1") && shift ;;
*) no_arguments "$@" ;;
esac
may_mount || die "this needs root, loop devices and namespaces"
exec </dev/null
unset NARAD

WORK="$(realpath -m "${NARAD_KEEP:-$(mktemp -d -t narad.XXXXXX)}")"
[[ -n "${NARAD_KEEP:-}" ]] || trap 'rm -rf -- "$WORK"' EXIT
CLONE="$WORK/a clone"
OPTIMISED="$(realpath -m "$TARGET_DIR/optimised")"

# in_clone COMMAND...: with none of the caller's own tools, since nobody cannot read root's home.
in_clone() {
  env --chdir "$CLONE" --unset CARGO_TARGET_DIR HOME="$WORK/home" CARGO_HOME="$WORK/home/.cargo" \
    PATH="$WORK/rust/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin" "$@"
}

as_nobody() { in_clone setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }

prepare() {
  ensure_build_tools
  mkdir -p "$WORK"/{home,rust,memory} "$CLONE/target/tmp"
  chmod 755 "$WORK"
  cp -au "$(rustc --print sysroot)"/{bin,lib} "$WORK/rust"

  git -C "$ROOT" bundle create --quiet "$WORK/home/commits" HEAD
  # Git would write a file again whose owner was set anew, and Cargo would then compile it.
  chown -hR --from root nobody: "$WORK/home" "$CLONE"
  as_nobody git init --quiet
  as_nobody git fetch --quiet "$WORK/home/commits" HEAD
  as_nobody git checkout --quiet --force FETCH_HEAD
}

# Tests need the failpoints that come with debug assertions. Only our own crates get those, so the dependencies are
# shared with a release build.
build_optimised() {
  cd "$ROOT"
  CARGO_BUILD_BUILD_DIR="$TARGET_DIR" compile build --release --locked -p narad --target-dir "$OPTIMISED" \
    --config=profile.release.package.narad-{api,base,control,hooks,mover,shard,storage,text,wire}.debug-assertions=true
}

# on_fast_machine COMMAND...: nodes refuse tmpfs, so the disk is ext4 in a sparse file there. Its mounts end with their
# namespace.
on_fast_machine() {
  local program="$OPTIMISED/release/narad"
  # shellcheck disable=SC2016
  in_clone NARAD="$program" NARAD_TEST_PROGRAM="$program" NARAD_SCRATCH="$CLONE/target/tmp" NEXTEST_TEST_THREADS=2 \
    unshare --mount bash -ec '
      mount -t tmpfs -o size=75% none "$0"
      truncate --size 64G "$0/disk"
      mkfs.ext4 -q "$0/disk"
      mount -o loop,discard "$0/disk" target/tmp
      exec "$@"' "$WORK/memory" "$@"
}

run_user() {
  if (($#)); then
    stage user as_nobody scripts/lib/nextest.sh default "$@"
  else
    stage user as_nobody scripts/test.sh --all
  fi
}

run_fast() {
  step "optimised node" build_optimised

  # Some tests call git, which refuses the repository of another user.
  chown root: "$CLONE" "$CLONE/.git"
  stage "fast, Rust" on_fast_machine scripts/lib/nextest.sh default "$@"
  (($# == 0)) || return 0

  stage "fast, Python" on_fast_machine scripts/python.sh
  stage "fast, Node.js" on_fast_machine scripts/javascript.sh
}

step clone prepare
for run in "${RUNS[@]}"; do "run_$run" "$@"; done
report_stages
