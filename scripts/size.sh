#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/size.sh [--largest]
# Reports the machine code of the debug program, since the time of every build grows with it. Figures compare only for
# one compiler and architecture, and without incremental compilation.
# --largest lists the functions with the most code, and how often each is compiled.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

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

code_kb="$(size -A "$NARAD" | awk '$1 == ".text" { print int($2 / 1000) }')"

# The program names its compiler, which need not be the one on the PATH.
compiler="$(readelf --string-dump=.comment "$NARAD" | sed -n 's/.*rustc version \([0-9]*\.[0-9]*\).*/\1/p')"
say "the program has $code_kb kB of code for $(uname -m)${compiler:+, with Rust $compiler}"
