#!/usr/bin/env bash
# usage: scripts/build-old-release.sh COMMIT
# Builds an earlier release from history and prints the path of its program. Its sources stay beside it, in `source`.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
[[ "${1:-}" != -* ]] || no_arguments "$@"
[[ "${1:-}" =~ ^[0-9a-f]{7,40}$ ]] || wrong_usage "name a commit"
BUILD="$(realpath -m "$TARGET_DIR")"
PLACE="$BUILD/releases/$1"

mkdir -p "$PLACE"
exec 9>"$PLACE/lock"
flock 9
if [[ ! -x "$PLACE/narad" ]]; then
  has_commit "$1" || die "commit $1 is not in this clone" "git fetch --unshallow"
  mkdir -p "$PLACE/source"
  git -C "$ROOT" archive "$1" | tar -x -C "$PLACE/source"
  cd "$PLACE/source"
  # Its own sources and lock file. A dependency is taken from today's test build if it has the same build directory,
  # profile and features. Its own crates are not optimised, which would take longer than the tests that use them.
  sed -i '/^\[profile\.dev\]/,$d' Cargo.toml
  sed -n '/^\[profile\.dev\]/,$ { /^narad/!p }' "$ROOT/Cargo.toml" >>Cargo.toml
  # With an example among the targets, Cargo adds the features that dev-dependencies ask for, as in a test build.
  mkdir -p schema/examples && echo $'//! Empty.\nfn main() {}' >schema/examples/empty.rs
  # Today's flags for glommio's C code, without which it does not build with glibc 2.43. The copy keeps its relative
  # path and its times, so Cargo takes it for the crate that it has built.
  mkdir -p node/hooks && cp -a "$ROOT/node/hooks/cflags" node/hooks/
  if ! grep -q ^published-shlex Cargo.toml; then
    sed -i "/^\[workspace\.dependencies\]/a $(grep ^published-shlex "$ROOT/Cargo.toml")" Cargo.toml
    sed -i 's|^members = \[|&"node/hooks/cflags", |' Cargo.toml
    grep -A1 '^\[patch\.crates-io\]' "$ROOT/Cargo.toml" >>Cargo.toml
    cargo update --quiet --package shlex
  fi
  # Its own wrapper of the compiler has another path, for which Cargo would build that crate and all its users again.
  rm -f .cargo/config.toml
  CARGO_BUILD_BUILD_DIR="$BUILD" \
    compile build --quiet --locked --workspace --bin narad --example empty --target-dir "$PLACE/target" >&2
  cp "$PLACE/target/debug/narad" "$PLACE/narad.new"
  mv "$PLACE/narad.new" "$PLACE/narad"
  rm -rf -- "$PLACE/target"
fi
printf '%s\n' "$PLACE/narad"
