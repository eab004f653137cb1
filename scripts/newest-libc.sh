#!/usr/bin/env bash
# usage: scripts/newest-libc.sh [OPTIONS OF mmdebstrap]
# Installs the last commit with `cargo install --git` on Debian unstable, which has the newest C library, kernel headers and
# C compiler, and runs a job on the result. Needs root and a Debian mirror; takes minutes.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
[[ "${1:-}" != -h && "${1:-}" != --help ]] || no_arguments "$@"
exec </dev/null
((EUID == 0)) || skip "it needs root"
ensure_build_tools
ensure_packages mmdebstrap=mmdebstrap ip=iproute2
skip_without_debian unstable "$@"
RUN="$(scratch_dir narad-newest-libc)"
trap 'rm -rf --one-file-system -- "$RUN"' EXIT

say "making a minimal Debian unstable"
TMPDIR="$RUN" unshare --mount mmdebstrap --quiet --variant=essential --include=gcc,libc6-dev,make,git \
  "$@" unstable "$RUN/root" "$(debian_mirror)"
git clone --quiet "$ROOT" "$RUN/root/source"
mkdir -p "$RUN"/root/{rust,root/.cargo}
# There is no network inside, so the crates come in as a directory.
cargo vendor --quiet --locked --manifest-path "$RUN/root/source/Cargo.toml" "$RUN/root/crates"
printf 'source.crates-io.replace-with = "copy"\nsource.copy.directory = "/crates"\n' >"$RUN/root/root/.cargo/config.toml"

cat >"$RUN/root/check" <<'CHECK'
ldd --version | head -n 1
# Unoptimised: the C code and the link are what differs here.
cargo install --quiet --locked --debug --git file:///source narad
narad dev 2>/node.log &
until narad ping 2>/dev/null; do kill -0 $! || { cat /node.log; exit 1; }; sleep 1; done
narad topic create jobs
echo hello | narad produce jobs
narad work jobs --count 1 -- grep hello
CHECK
# shellcheck disable=SC2016
timeout 3600 unshare --mount --net --pid --fork --kill-child bash -ec '
  ip link set lo up
  mount --bind -o ro "$1" "$0/rust"
  mount -t proc none "$0/proc"
  mount --rbind /sys "$0/sys"
  exec chroot "$0" env -i HOME=/root PATH=/root/.cargo/bin:/rust/bin:/usr/bin bash -e /check
' "$RUN/root" "$(rustc --print sysroot)"
say "it builds and runs"
