#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/size.sh [--largest]
# Fails if the debug program has more machine code than its bound, since the time of every build
# grows with it. --largest lists the functions with the most code, and how often each is compiled.
# The bound holds for one version of Rust. With another, the size is only reported.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

# A little above what this version of Rust makes for x86-64, without incremental compilation.
RUST_MEASURED=1.95
CODE_MAX_KB=34110

[[ "${1:-}" == --largest ]] || no_arguments "$@"
ensure_packages nm=binutils readelf=binutils size=binutils
NARAD="${NARAD:-$(build_debug --bin narad && echo "$TARGET_DIR/debug/narad")}"

if [[ "${1:-}" == --largest ]]; then
  printf '%8s %7s  %s\n' kB copies function
  nm --demangle --print-size --radix=d "$NARAD" | awk '
    $3 ~ /^[tT]$/ { bytes = $2; $1 = $2 = $3 = ""; sub(/::h[0-9a-f]+.*$/, ""); all[$0] += bytes; copies[$0]++ }
    END { for (name in all) printf "%8d %7d%s\n", all[name] / 1000, copies[name], substr(name, 2, 120) }' |
    sort -rn | sed -n 1,60p
  exit
fi

if [[ "$(uname -m)" != x86_64 || "$CARGO_INCREMENTAL" != 0 ]]; then
  say "the bound holds for x86-64 without incremental compilation"
  exit "$SKIPPED"
fi

code_kb="$(size -A "$NARAD" | awk '$1 == ".text" { print int($2 / 1000) }')"

# The program names its compiler, which need not be the one on the PATH.
compiler="$(readelf --string-dump=.comment "$NARAD" | sed -n 's/.*rustc version \([0-9]*\.[0-9]*\).*/\1/p')"
if [[ -n "$compiler" && "$compiler" != "$RUST_MEASURED" ]]; then
  say "the program has $code_kb kB of code with Rust $compiler; the bound of $CODE_MAX_KB is for Rust $RUST_MEASURED"
  exit
fi

((code_kb <= CODE_MAX_KB)) ||
  die "the program has $code_kb kB of code, and $CODE_MAX_KB are allowed" "see The build, in node/docs/CONTRIBUTING.md"
say "the program has $code_kb kB of code, of $CODE_MAX_KB allowed"
