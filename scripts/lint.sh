#!/usr/bin/env bash
# usage: scripts/lint.sh
# Formatting, lints, the crates' documentation, and the licences of dependencies.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null

scripts_parse() {
  local file
  for file in scripts/{,lib/}*.sh .ci/run; do
    bash -n "$file"
    [[ "$file" == scripts/lib/lib.sh || -x "$file" ]] || die "$file is not executable" "chmod +x $file"
  done
}

ensure_build_tools fmt clippy
step "scripts" scripts_parse
step "format" cargo fmt --all --check
step "clippy" cargo clippy --workspace --all-targets --features narad-client/race --locked -- -D warnings
step "documentation" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
step "client without glommio" cargo check --locked -p narad-client
step "client commands without glommio" cargo check --locked -p narad-cli
step "dependencies" scripts/deny.sh
