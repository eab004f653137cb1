#!/usr/bin/env bash
# usage: scripts/arm.sh
# Builds the node for 64-bit Arm, and runs scripts/lib/arm-guest.sh under QEMU, on Debian's kernel with pages of 16 KiB.
# The guest has no network device. It opens data that this machine has written, which in turn verifies the guest's.
# Needs Debian on x86-64 and root. It installs what is missing, and is skipped if that cannot be fetched.
#   NARAD=FILE   the program for this machine (default: it is built)
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
source "$ROOT/scripts/lib/cross-lib.sh"
no_arguments "$@"
exec </dev/null

TARGET=aarch64-unknown-linux-gnu
# The first release that has a kernel with pages of 16 KiB.
DEBIAN=trixie
# In the order in which they are loaded. The kernel may have some of them built in.
MODULES=(virtio_pci virtio_blk crc16 crc32c_generic mbcache jbd2 ext4 inet_diag tcp_diag)
# A run takes a few minutes, so this only ends one that hangs.
HANG_SECONDS=3600

# unpack ARCHITECTURE PACKAGES: into $CROSS/ARCHITECTURE. Installing QEMU could remove this machine's own QEMU tools.
unpack() {
  local place="$CROSS/$1"
  [[ ! -d "$place" ]] || return 0

  rm -rf -- "$place.new"
  mmdebstrap --quiet --variant=extract --skip=check/qemu --architectures="$1" --include="$2" \
    "$DEBIAN" "$place.new" "$(debian_mirror)" || skip "$2 of Debian $DEBIAN cannot be fetched"
  mv "$place.new" "$place"
}

install_tools() {
  ensure_packages aarch64-linux-gnu-gcc=gcc-aarch64-linux-gnu mmdebstrap=mmdebstrap cpio=cpio xz=xz-utils \
    mkfs.ext4=e2fsprogs
  [[ -d /usr/aarch64-linux-gnu/include/linux ]] || install_packages libc6-dev-arm64-cross

  mkdir -p "$CROSS"
  unpack amd64 qemu-system-arm
  unpack arm64 linux-image-arm64-16k,busybox-static
}

build() {
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  cross_cargo "$TARGET" build --quiet -p narad
  cross_cargo "$TARGET" build --quiet --release -p narad-storage --example checksum_cost
}

# The guest's disk: lines of many sizes around those of blocks and pages, and a node that has stored them.
make_disk() {
  local size
  mkdir "$RUN/data"
  for size in 1 127 129 511 1025 4095 4097 16383 16385 65537 300000 1000000; do
    head -c "$size" /dev/urandom | base64 --wrap 0 | cut -c "-$size"
  done >"$RUN/data/lines"

  "$ROOT/scripts/cluster.sh" up 1 >/dev/null
  eval "$("$ROOT/scripts/cluster.sh" env)"
  "$NARAD" topic create lines --partitions 1 &>/dev/null
  "$NARAD" produce lines <"$RUN/data/lines" &>/dev/null
  signal_remembered TERM "$NARAD_CLUSTER/nodes/n1/pid"
  wait_gone "$NARAD_CLUSTER/nodes/n1/pid" 60
  cp -r "$NARAD_CLUSTER/nodes/n1/data" "$RUN/data/x86"

  truncate --size 8G "$RUN/disk"
  mkfs.ext4 -q -E lazy_journal_init=1 -d "$RUN/data" "$RUN/disk"
}

make_initrd() {
  local root="$RUN/root" module file
  mkdir -p "$root"/{bin,lib,modules,dev,proc,sys,tmp,data}
  cp "$CROSS/arm64/usr/bin/busybox" "$CROSS/$TARGET"/{debug/narad,release/examples/checksum_cost} "$root/bin"
  cp -L /usr/aarch64-linux-gnu/lib/{ld-linux-aarch64,libc,libm,libgcc_s}.so.[0-9] "$root/lib"
  cp "$ROOT/scripts/lib/arm-guest.sh" "$root/init"

  for module in "${!MODULES[@]}"; do
    file="$(find "$CROSS/arm64/usr/lib/modules" -name "${MODULES[module]}.ko.xz")"
    [[ -z "$file" ]] || xz --decompress --stdout "$file" >"$root/modules/$module.ko"
  done
  (cd "$root" && find . | cpio --quiet --create --format newc) >"$RUN/initrd"
}

# With -icount the guest's clock counts a nanosecond for each instruction. By the host's clock, Raft's timeouts would pass
# before an emulated node has answered, and two nodes would never keep a leader.
boot() {
  local libraries="$CROSS/amd64/usr/lib/x86_64-linux-gnu"
  timeout "$HANG_SECONDS" "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" \
    "$CROSS/amd64/usr/bin/qemu-system-aarch64" -nodefaults -nic none -display none -serial stdio -no-reboot \
    -machine virt -cpu neoverse-n1 -icount shift=0,sleep=off -m 3G \
    -kernel "$CROSS"/arm64/boot/vmlinuz-* -initrd "$RUN/initrd" -append "console=ttyAMA0 quiet panic=-1 cryptomgr.notests" \
    -drive "file=$RUN/disk,format=raw,if=none,id=disk,cache=unsafe" -device virtio-blk-pci,drive=disk | tee "$RUN/console"

  grep -q '^all checks have passed' "$RUN/console" || die "a check has failed in the guest"
}

verify_what_arm_wrote() {
  debugfs -R "rdump /n1 /n2 $RUN" "$RUN/disk" 2>/dev/null
  "$NARAD" verify "$RUN/n1"
  "$NARAD" verify "$RUN/n2"
}

[[ "$(uname -m)" == x86_64 ]] || skip "it needs an x86-64 machine; on Arm, run scripts/test.sh --all"
((EUID == 0)) || skip "it needs root"
step tools install_tools
step build build

NARAD="$(program)"
source "$ROOT/scripts/lib/clients-lib.sh"
RUN="$(scratch_dir narad-arm)"
STEP="running the guest"
export NARAD NARAD_CLUSTER="$RUN/cluster"

step disk make_disk
step initrd make_initrd
step guest boot
step "verifying the guest's data" verify_what_arm_wrote
