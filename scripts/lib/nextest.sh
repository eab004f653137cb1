#!/usr/bin/env bash
# usage: [ONLY_TESTS=FILTERSET] scripts/lib/nextest.sh PROFILE [ARGS OF cargo nextest run]
# Runs the tests of a profile of .config/nextest.toml, each in a process of its own. Installs what they need. Tests that
# this machine does not allow are counted as skipped. A test that fails is never tried again, whatever the environment
# says, because a rare failure is usually a race in the product.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
[[ "${1:-}" != -* ]] || no_arguments "$@"
(($#)) || wrong_usage "name a profile: quick, default, releases, long or starved"
NEXTEST_VERSION=0.9.143
cd "$ROOT"

ensure_build_tools
ensure_packages ip=iproute2 jq=jq losetup=mount mkfs.ext4=e2fsprogs mkfs.xfs=xfsprogs script=bsdutils \
  capnp=capnproto openssl=openssl systemd-analyze=systemd python3=python3 curl=curl
export PATH="$PATH:$TARGET_DIR/tools/bin"
if ! cargo nextest --version >/dev/null 2>&1; then
  say "installing cargo-nextest into $TARGET_DIR/tools"
  # Unoptimised, it is built in a third of the time, and it only starts processes.
  compile install --locked --debug --root "$TARGET_DIR/tools" "cargo-nextest@$NEXTEST_VERSION" </dev/null >&2
fi

allowed="(${ONLY_TESTS:-all()})"
skip_tests() {
  say "skipping $1: $2"
  allowed+=" - ($1)"
}
may_mount || skip_tests 'test(/_as_root$/)' "they need root, loop devices and namespaces"
may_run_chaos || skip_tests 'binary(chaos) & test(/^(cases|disk|found|limits|overload|power|releases)::/) | test(/_over_a_link$/)' "they need root, FUSE and TUN"
[[ -z "${NARAD_INSECURE:-}" ]] || skip_tests 'test(/^security::accounts::/)' "NARAD_INSECURE is set"
has_xfs || skip_tests 'test(/its_clones|_on_xfs$/)' "this kernel has no XFS"

OPTIONS=(--workspace --locked --profile "$1" "${@:2}")
# Their tests are marked as ignored, for plain `cargo test`.
[[ "$1" != releases && "$1" != long ]] || OPTIONS+=(--run-ignored only)

compile nextest run "${OPTIONS[@]}" --no-run
lock_machine

# The starved profile runs beside busy loops, which end with this script. A thread that stands still for a while brings
# out races in the product, and tests whose verdict depends on time. With the tests, two cores get a load of about 30.
if [[ "$1" == starved ]]; then
  # Late peers are among those races, so even steady clusters keep the real thresholds.
  export NARAD_STRETCH_LATENESS=1
  LOOPS_PER_CORE=4
  for ((loop = 0; loop < LOOPS_PER_CORE * $(nproc); loop++)); do
    (while kill -0 $$ 2>/dev/null; do :; done) &
  done
fi

# A build leaves gigabytes unwritten, behind which the first nodes' syncs would wait for seconds.
[[ ! -d "$TARGET_DIR" ]] || sync --file-system "$TARGET_DIR"

report="target/nextest/$1/junit.xml"
rm -f "$report"
if ! RUST_BACKTRACE=1 cargo nextest run "${OPTIONS[@]}" --retries 0 --filterset "$allowed"; then
  grep -as -B 1 -A 5 '<failure' "$report" | sed -n 1,80p >>"$NARAD_FAILURES"
  exit 1
fi

# Only after a success, so that the last lines of a failed run are its failures.
printf '\nThe slowest tests:\n'
sed -n 's/.*<testcase name="\([^"]*\)".* time="\([0-9]*\).*/\2 s\t\1/p' "$report" | sort -rn | sed -n 1,20p
