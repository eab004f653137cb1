#!/usr/bin/env bash
# usage: scripts/deny.sh
# Checks the dependencies: none is unused, and their licences, bans and sources agree with .deny.toml. Security
# advisories are checked if their database can be fetched; CARGO_NET_OFFLINE=true skips the attempt.
# A missing cargo-deny is installed: with apt, or below target/ with micromamba or cargo.
set -Eeuo pipefail
SELF="$(readlink -f "${BASH_SOURCE[0]}")"
source "$(dirname "$SELF")/lib/lib.sh"

# The oldest release that .deny.toml is tested with.
DENY_VERSION=0.19.0
DENY_DIR="$(realpath -m "$TARGET_DIR/tools/cargo-deny")"
# A network that drops packets must not hold the lints up.
FETCH_TIMEOUT_SECONDS=60

case "${1:-}" in
"") ;;
-h | --help) sed -n '2,5s/^# //p' "$SELF" && exit 0 ;;
*) wrong_usage "unknown argument '$1'" ;;
esac

# Sets DENY to a cargo-deny that is new enough.
find_deny() {
  local version
  for DENY in $(type -ap cargo-deny) "$DENY_DIR/bin/cargo-deny"; do
    version="$("$DENY" --version 2>/dev/null)" && version_at_least "${version##* }" "$DENY_VERSION" && return 0
  done
  return 1
}

install_with_apt() {
  local version
  have apt-cache || return 1
  version="$(LC_ALL=C apt-cache policy cargo-deny | sed -n 's/^ *Candidate: \([0-9]\)/\1/p')"
  version_at_least "${version:-0}" "$DENY_VERSION" && (install_packages cargo-deny)
}

install_with_micromamba() {
  have micromamba || return 1
  say "installing cargo-deny with micromamba"
  rm -rf -- "$DENY_DIR"
  micromamba create --quiet --yes --prefix "$DENY_DIR" --override-channels --channel conda-forge \
    "cargo-deny>=$DENY_VERSION" >&2
}

# Unoptimised, because the build takes minutes and a check takes seconds.
install_with_cargo() {
  say "compiling cargo-deny $DENY_VERSION, which takes some minutes"
  # shellcheck disable=SC2119
  ensure_build_tools
  CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 compile install --quiet --locked --debug --force \
    --version "$DENY_VERSION" --root "$DENY_DIR" --target-dir "$DENY_DIR/build" cargo-deny
  rm -rf -- "$DENY_DIR/build"
}

ensure_deny() {
  local way
  for way in apt micromamba cargo; do
    find_deny && return 0
    "install_with_$way" || true
  done
  find_deny || die "cargo-deny $DENY_VERSION or newer could not be installed" "put one on PATH"
}

check() { "$DENY" --locked check --config .deny.toml "$@"; }

# cargo-deny reports no failed update of a database that it has, so git asks its origin too.
fetch_advisories() {
  local limited=(env GIT_TERMINAL_PROMPT=0 timeout "$FETCH_TIMEOUT_SECONDS")
  "${limited[@]}" "$DENY" fetch --config .deny.toml db &&
    "${limited[@]}" git --git-dir target/advisories/*/.git ls-remote --exit-code origin HEAD
}

advisories() {
  if [[ "${CARGO_NET_OFFLINE:-}" == true ]]; then
    say "advisories SKIPPED: CARGO_NET_OFFLINE is set"
  elif fetch_advisories &>/dev/null; then
    check --disable-fetch advisories
  else
    say "advisories SKIPPED: their database could not be fetched"
  fi
}

cd "$ROOT"
exec </dev/null
# shellcheck disable=SC2119
ensure_rust
scripts/lib/unused-dependencies.sh
ensure_deny
check licenses bans sources
advisories
