#!/usr/bin/env bash
# usage: scripts/lib/ports.sh OWNER
# Prints the first of four neighbouring loopback ports, for a node of a test, a bench or a script.
#
# They stay OWNER's for as long as that path exists (/proc/PID, or a node's directory), also while
# nothing listens on them: no other caller of this user gets them, and the kernel does not, since they
# lie outside the range from which it takes ports. Stands alone, because ports.rs carries a copy.
set -euo pipefail
owner="$(realpath -e "${1:?usage: scripts/lib/ports.sh OWNER}")"
claims="/tmp/narad-ports-$EUID"
mkdir -p "$claims"
exec 9<"$claims"
flock 9
read -r low high <<<"$(cat /proc/sys/net/ipv4/ip_local_port_range)"

for try in {1..1000}; do
  base=$((10000 + RANDOM % 13000 * 4))
  # Where the kernel's range leaves nothing, ports within it have to do.
  ((base + 3 < low || base > high || try > 900)) || continue
  [[ ! -e "$claims/$base" ]] || continue
  printf -v used ':(%04X|%04X|%04X|%04X) ' "$base" $((base + 1)) $((base + 2)) $((base + 3))
  if grep -qsE "$used" /proc/net/tcp /proc/net/tcp6; then continue; fi
  ln -sfn "$owner" "$claims/$base"
  printf '%s\n' "$base"
  exit 0
done
echo "ports.sh: no free ports were found; the claims are in $claims" >&2
exit 1
