#!/usr/bin/env bash
# usage: scripts/first-release.sh
# Builds the oldest release that this one must work beside, from history, and prints the program's path.
# Without that history it says so and prints nothing.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
COMMIT=93ab33d
PLACE="$TARGET_DIR/releases/$COMMIT"

mkdir -p "$PLACE"
exec 9>"$PLACE/lock"
flock 9
if [[ ! -x "$PLACE/narad" ]]; then
  if ! git -C "$ROOT" cat-file -e "$COMMIT^{commit}" 2>/dev/null; then
    say "NOT RUN: commit $COMMIT is not in this clone; git fetch --unshallow brings it"
    exit 0
  fi
  mkdir -p "$PLACE/source"
  git -C "$ROOT" archive "$COMMIT" | tar -x -C "$PLACE/source"
  cd "$PLACE/source"
  # Its own sources and lock file, unoptimised: the build takes longer than the tests that use it.
  sed -i '/^\[profile\.dev\]/,$d' Cargo.toml
  CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --locked -p narad --target-dir target >&2
  mv target/debug/narad "$PLACE/narad"
  rm -rf -- "$PLACE/source"
fi
printf '%s\n' "$PLACE/narad"
