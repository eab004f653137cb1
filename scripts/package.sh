#!/usr/bin/env bash
# Builds the Debian package, the tarball and the container image, all from one tree. Needs no daemon, and root only
# to install missing tools.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
SOURCES="$ROOT/node/package"

usage() {
  cat <<'USAGE'
usage: scripts/package.sh [deb] [tarball] [image]

Builds those that are named, or all three, and prints their paths.
  NARAD=PROGRAM       pack this program, lightly compressed (default: a release build)
  NARAD_BENCH=PROGRAM pack this narad-bench, or none if empty (default: the one beside NARAD)
  NARAD_PACKAGES=DIR  where they go (default: target/package)
  NARAD_REVISION=N    the Debian revision, for another build of one version (default: 1)
USAGE
}

# archive DIR NAME...: a tar that depends on neither the builder nor the hour.
archive() { tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 -c -C "$@"; }

lay_out() {
  mkdir -p tree/{bin,share/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}}
  # The symbols stay, so that a backtrace names its functions.
  strip --strip-debug --remove-section=.comment -o tree/bin/narad "$NARAD"
  [[ -z "$NARAD_BENCH" ]] || strip --remove-section=.comment --strip-all -o tree/bin/narad-bench "$NARAD_BENCH"
  env -i tree/bin/narad man tree/share/man/man1 >/dev/null
  tree/bin/narad completions bash >tree/share/bash-completion/completions/narad
  tree/bin/narad completions zsh >tree/share/zsh/site-functions/_narad
  tree/bin/narad completions fish >tree/share/fish/vendor_completions.d/narad.fish
  install -Dm644 -t tree "$ROOT/LICENSE"
  install -Dm644 -t tree/etc/narad "$SOURCES/narad.toml"
  install -Dm644 -t tree/lib/systemd/system "$ROOT/node/docs/narad.service"
  install -Dm644 -t tree/share/narad "$SOURCES"/{alerts.yml,dashboard.json,seccomp.json}
  "$ROOT/scripts/lib/manual.sh" tree/share/doc/narad
  "$ROOT/scripts/lib/notices.sh" tree/share/doc/narad
}

deb() {
  ensure_packages dh=debhelper
  local version="${VERSION/-/\~}-${NARAD_REVISION:-1}"
  cp -r "$SOURCES/debian" .
  printf 'narad (%s) unstable; urgency=medium\n\n  * Narad %s.\n\n -- %s  %s\n' "$version" "$VERSION" \
    "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -uRd "@$SOURCE_DATE_EPOCH")" >debian/changelog
  DH_QUIET=1 DEB_RULES_REQUIRES_ROOT=no DPKG_DEB_COMPRESSOR_TYPE="$DEB_COMPRESSOR" DPKG_DEB_COMPRESSOR_LEVEL="$LEVEL" \
    make -sf debian/rules binary >&2
  # A page that debhelper has compressed or dropped would leave dead links.
  diff -r -x copyright -x changelog.Debian.gz {tree,debian/narad/usr}/share/doc/narad >&2 ||
    die "debhelper has changed the manual"
  deliver ../narad_*.deb
}

tarball() {
  local name
  name="narad-$VERSION-linux-$(uname -m)"
  archive . --transform "s/^tree/$name/" tree | gzip "-n$LEVEL" >"$name.tar.gz"
  deliver "$name.tar.gz"
}

# blob TYPE: stores standard input in the image and prints its descriptor.
blob() {
  local sum
  sum="$(tee blob | sha256sum | cut -d' ' -f1)"
  jq -n --arg type "$1" --arg sum "$sum" --argjson size "$(stat -c %s blob)" \
    '{mediaType: "application/vnd.oci.image.\($type)", digest: "sha256:\($sum)", $size}'
  mv blob "image/blobs/sha256/$sum"
}

# The program, the libraries that it loads and its user; no shell.
image_layer() {
  local file id
  id="$(jq -r '.User | split(":")[0]' "$SOURCES/image.json")"
  install -Dt root/usr/bin tree/bin/narad
  install -Dm644 -t root/usr/share/doc/narad tree/share/doc/narad/{LICENSE,NOTICES*}
  cp -r tree/etc root/
  for file in $(ldd tree/bin/narad | grep -o '/[^ ]*'); do install -D "$file" "root$file"; done
  for file in /usr/share/doc/{libc6,libgcc-s1}/copyright /usr/share/common-licenses/{GPL-[23],LGPL-2.1}; do
    install -Dm644 "$file" "root$file"
  done
  echo "narad:x:$id:$id::/var/lib/narad:/sbin/nologin" >root/etc/passwd
  echo "narad:x:$id:" >root/etc/group
  mkdir -p root/var/lib
  mkdir -m 1777 root/tmp
  archive root . >layer.tar
  # A new volume takes its owner from here.
  mkdir -m 700 root/var/lib/narad
  tar --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner="$id" --group="$id" -rf layer.tar -C root ./var/lib/narad
}

# Written with jq, because tools for OCI images drop the health check, which is Docker's addition.
image() {
  ensure_packages jq=jq
  local layer config arch
  arch="$(dpkg --print-architecture)"
  mkdir -p image/blobs/sha256
  image_layer
  layer="$(gzip "-n$LEVEL" <layer.tar | blob layer.v1.tar+gzip)"
  config="$(jq --arg architecture "$arch" --arg sum "$(sha256sum layer.tar | cut -d' ' -f1)" '
    (env.SOURCE_DATE_EPOCH | tonumber | todate) as $created
    | {$created, $architecture, os: "linux", config: ., history: [{$created}],
       rootfs: {type: "layers", diff_ids: ["sha256:\($sum)"]}}' "$SOURCES/image.json" | blob config.v1+json)"
  jq -n --argjson config "$config" --argjson layer "$layer" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", $config, layers: [$layer]}' >manifest
  blob manifest.v1+json <manifest | jq --arg tag "$VERSION" '{schemaVersion: 2, manifests: [.annotations =
    {"org.opencontainers.image.ref.name": $tag, "io.containerd.image.name": "localhost/narad:\($tag)"}]}' >image/index.json
  echo '{"imageLayoutVersion": "1.0.0"}' >image/oci-layout
  # What `docker load` reads.
  jq --arg tag "$VERSION" 'def file: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: (.config | file), Layers: (.layers | map(file)), RepoTags: ["localhost/narad:\($tag)"]}]' \
    manifest >image/manifest.json
  archive image blobs index.json manifest.json oci-layout >"narad-$VERSION-$arch.oci.tar"
  deliver "narad-$VERSION-$arch.oci.tar"
}

deliver() {
  mv "$1" "$OUT/"
  printf '%s\n' "$OUT/${1##*/}"
}

(($#)) || set -- deb tarball image
for kind in "$@"; do
  case "$kind" in
  deb | tarball | image) ;;
  -h | --help) usage && exit 0 ;;
  *) wrong_usage "unknown argument '$kind'" ;;
  esac
done

DEB_COMPRESSOR=gzip LEVEL=1
if [[ -z "${NARAD:-}" ]]; then
  # shellcheck disable=SC2119
  ensure_build_tools
  (cd "$ROOT" && compile build --release --locked -p narad -p narad-bench)
  NARAD="$TARGET_DIR/release/narad" DEB_COMPRESSOR=xz LEVEL=6
fi
[[ -x "$NARAD" ]] || die "NARAD=$NARAD cannot be run"
ensure_packages strip=binutils
NARAD="$(realpath "$NARAD")"
NARAD_BENCH="${NARAD_BENCH-${NARAD%/*}/narad-bench}"
if [[ -n "$NARAD_BENCH" ]]; then
  [[ -x "$NARAD_BENCH" ]] || die "$NARAD_BENCH cannot be run" "build it with cargo build -p narad-bench, or set NARAD_BENCH"
  NARAD_BENCH="$(realpath "$NARAD_BENCH")"
fi
VERSION="$("$NARAD" --version | awk 'NR == 1 {print $2}')"
OUT="$(realpath -m "${NARAD_PACKAGES:-$TARGET_DIR/package}")"
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || date +%s)}"
WORK="$(scratch_dir narad-package)"
trap 'rm -rf -- "$WORK"' EXIT
umask 022
mkdir -p "$OUT" "$WORK/build"
cd "$WORK/build"
lay_out
cp "$SOURCES/seccomp.json" "$OUT/"
for kind in $(printf '%s\n' "$@" | sort -u); do "$kind"; done
