#!/usr/bin/env bash
# usage: scripts/each-test.sh [PATTERN]
# Runs the tests of the workspace, or those whose program and name match, each in a process of its own.
#
# Most tests wait for nodes while the simulator's compute, so they run side by side; `cargo test` runs the
# same ones, a program at a time. NARAD_TEST_JOBS says how many run beside the simulator (default: 5).
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
cd "$ROOT"
ensure_packages ip=iproute2 jq=jq losetup=mount mkfs.ext4=e2fsprogs mkfs.xfs=xfsprogs script=bsdutils
RUN="$(mktemp -d)"
trap 'rm -rf -- "$RUN"' EXIT
export RUN RUST_BACKTRACE=1

# one LINE: label, test, package directory and program, with tabs between them.
one() {
  local label name dir program output began=$SECONDS
  IFS=$'\t' read -r label name dir program <<<"$1"
  output="$(mktemp -p "$RUN")"
  # Far beyond the longest test on a busy machine: one that hangs fails by name.
  if (cd "$dir" && timeout --foreground 1500 "$program" --exact "$name") >"$output" 2>&1 </dev/null &&
    grep -q ' 1 passed;' "$output"; then
    printf 'ok     %4d s  %s %s\n' $((SECONDS - began)) "$label" "$name" | tee -a "$RUN/passed"
    grep -ao 'NOT RUN.*' "$output" || true
  else
    printf 'FAILED %4d s  %s %s\n' $((SECONDS - began)) "$label" "$name" | tee -a "$RUN/failed"
    cat "$output"
  fi
}
export -f one

# lane JOBS: runs the lines of standard input.
lane() { xargs -r -d '\n' -n 1 -P "$1" bash -c 'one "$1"' one; }

names() { "$@" --list --format terse </dev/null | sed -n 's/: test$//p' | sort; }

cargo test --workspace --locked --no-run --message-format json-render-diagnostics |
  jq -r 'select(.profile.test and .executable) | [.manifest_path, .target.name, .executable] | @tsv' |
  sort >"$RUN/programs"
while IFS=$'\t' read -r manifest target program; do
  dir="${manifest%/*}"
  names "$program" | comm -23 - <(names "$program" --ignored) | while read -r name; do
    line="${dir#"$ROOT"/}:$target"$'\t'"$name"
    [[ ! "$line" =~ ${1:-.} ]] || printf '%s\t%s\t%s\n' "$line" "$dir" "$program"
  done
done <"$RUN/programs" >"$RUN/tests"

touch "$RUN/passed" "$RUN/failed"
(renice -n 19 -p "$BASHPID" >/dev/null && sed -n '/^node\/sim:/p' "$RUN/tests" | lane 2) &
sed '/^node\/sim:/d' "$RUN/tests" | lane "${NARAD_TEST_JOBS:-5}"
wait $!
cat "$RUN/failed"
all="$(wc -l <"$RUN/tests")" passed="$(wc -l <"$RUN/passed")"
printf '%d passed, %d failed\n' "$passed" $((all - passed))
((passed > 0 && passed == all))
