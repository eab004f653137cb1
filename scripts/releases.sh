#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/releases.sh
# Checks the promises to users against the last release: old and new nodes in one cluster, its examples with today's
# packages, and its packages for Python and Node.js with today's nodes.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
has_commit "$LAST_RELEASE" || skip "this clone has no history; git fetch --unshallow brings it"
source scripts/lib/clients-lib.sh
MADE="$(realpath -m "$TARGET_DIR/releases")"
OLD="$MADE/$LAST_RELEASE/source"

began "building $LAST_RELEASE"
scripts/build-old-release.sh "$LAST_RELEASE" >/dev/null
began "running old and new nodes together"
lock_machine
scripts/lib/nextest.sh releases

began "running the package for Node.js with $LAST_RELEASE"
scripts/javascript.sh --beside "$MADE/$LAST_RELEASE/narad" "$OLD"

# The examples are compiled against the libraries of the test build: a package of their own would build them all again.
began "preparing the examples"
mapfile -t libraries < <(compile test --workspace --locked --no-run --quiet --message-format json | jq -r '
  select(.reason == "compiler-artifact" and ((.package_id | test("#nix@0.32"))
    or (.target.name | IN("narad_client", "narad_wire", "narad_core", "tokio", "glommio", "tracing_subscriber"))
    or (.target.name | IN("anyhow", "axum", "serde"))))
  | select(.target.kind == ["lib"]) | "--extern=\(.target.name)=\(.filenames[] | select(endswith(".rlib")))"')
python_environment "$MADE/python" schema/examples/python/requirements.txt

NARAD="$(program)"
RUN="$(scratch_dir narad-releases)"
export NARAD NARAD_CLUSTER="$RUN/cluster" NARAD_CLUSTER_STEADY=1
scripts/cluster.sh up 3 >/dev/null
eval "$(scripts/cluster.sh env)"
python_example() { timeout 300 "$MADE/python/bin/python" -B "$1/example.py" "${NARAD_SERVER%%,*}" --records 1000; }
began "running the Python client of $LAST_RELEASE"
python_example "$OLD/schema/examples/python"

began "running the examples of $LAST_RELEASE with today's packages"
compile_old() { rustc --edition 2024 -L "dependency=$TARGET_DIR/debug/deps" "${libraries[@]}" "$@"; }
# The programs of the README compile as they are.
awk -v to="$RUN/readme" '/^```/ { file = /^```rust/ ? to (++count) ".rs" : ""; next } file { print >file }' \
  "$OLD/wire/client/README.md"
for source in "$RUN"/readme*.rs; do
  compile_old --emit metadata --out-dir "$RUN" "$source"
done
# The others need no more than the renamings that the changelog lists.
for example in wire/client/examples/jobs wire/examples/work_queue; do
  sed -z 's/consume_full/consume/; s/match receipt.await?/&.place/
    s/let settings = TopicSettingsView {[^}]*}/let settings = Settings::default()/; s/TopicSettingsView/Settings/' \
    "$OLD/$example.rs" >"$RUN/${example##*/}.rs"
  compile_old -C strip=debuginfo -o "$RUN/${example##*/}" "$RUN/${example##*/}.rs"
done
timeout 300 "$RUN/jobs"
timeout 300 "$RUN/work_queue" "${NARAD_SERVER%%,*}"
# Away from its own package, which lies beside it.
cp "$OLD/schema/examples/python/example.py" "$RUN"
PYTHONPATH="$ROOT/schema/python/src" python_example "$RUN"
