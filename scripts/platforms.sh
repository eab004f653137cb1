#!/usr/bin/env bash
# usage: scripts/platforms.sh
# Checks that the Rust client compiles for Windows and macOS, and that a build of the node there ends with one message.
# It links and runs nothing. It installs Rust's libraries for those systems, and is skipped if it cannot.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
source "$ROOT/scripts/lib/cross-lib.sh"
no_arguments "$@"
exec </dev/null

check_client() {
  local library
  # The build script of ring would need that system's C compiler, and a check needs nothing from it.
  library="$(cargo metadata --locked --format-version 1 --manifest-path "$ROOT/Cargo.toml" |
    jq -r '.packages[] | select(.name == "ring") | .links')"
  cross_cargo "$1" check --quiet -p narad-client --config "target.$1.$library.rustc-cfg = []"
}

check_node_is_refused() {
  local output
  output="$(cross_cargo "$1" check --quiet -p narad 2>&1)" && die "the node has compiled for $1"
  if [[ "$output" != *"needs Linux"* ]] || (($(wc -l <<<"$output") > 3)); then
    die "the build for $1 says: $output"
  fi
}

ensure_build_tools
ensure_packages jq=jq
for target in x86_64-pc-windows-msvc aarch64-apple-darwin; do
  step "the client for $target" check_client "$target"
  step "the node for $target" check_node_is_refused "$target"
done
