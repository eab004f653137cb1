#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/releases.sh
# Checks the promises to users against earlier releases: old and new nodes in one cluster, the previous release's
# examples unchanged with today's packages, and the old Python clients with today's nodes.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib.sh"
no_arguments "$@"
cd "$ROOT"
exec </dev/null
FIRST=93ab33d
PREVIOUS=e1ba752
if ! has_commit "$FIRST" || ! has_commit "$PREVIOUS"; then
  say "this clone has no history; git fetch --unshallow brings it"
  exit "$SKIPPED"
fi
source scripts/clients-lib.sh
MADE="$(realpath -m "$TARGET_DIR/releases")"

began "building the earlier releases"
scripts/release.sh "$FIRST" >/dev/null
scripts/release.sh "$PREVIOUS" >/dev/null
began "running old and new nodes together"
scripts/nextest.sh releases

# The examples are compiled against the libraries of the test build: a package of their own would build them all again.
began "building the Rust examples of $PREVIOUS"
mapfile -t libraries < <(cargo test --workspace --locked --no-run --quiet --message-format json | jq -r '
  select(.reason == "compiler-artifact" and (.target.name | IN("narad_client", "narad_wire", "narad_core", "tokio", "glommio")))
  | "--extern=\(.target.name)=\(.filenames[] | select(endswith(".rlib")))"')
for example in wire/client/examples/jobs wire/examples/work_queue; do
  rustc --edition 2024 -L "dependency=$TARGET_DIR/debug/deps" "${libraries[@]}" \
    -o "$MADE/${example##*/}" "$MADE/$PREVIOUS/source/$example.rs"
done
python_environment "$MADE/python" schema/examples/python/requirements.txt

NARAD="$(program)"
RUN="$(scratch_dir narad-releases)"
export NARAD NARAD_CLUSTER="$RUN/cluster"
scripts/cluster.sh up 3 >/dev/null
eval "$(scripts/cluster.sh env)"
began "running the examples of $PREVIOUS with today's packages"
timeout 300 "$MADE/jobs"
timeout 300 "$MADE/work_queue" "${NARAD_SERVER%%,*}"
cp "$MADE/$PREVIOUS/source/schema/examples/python/example.py" "$RUN"
PYTHONPATH="$ROOT/schema/python/src" timeout 300 "$MADE/python/bin/python" -B "$RUN/example.py" "${NARAD_SERVER%%,*}" --records 1000
for commit in "$FIRST" "$PREVIOUS"; do
  began "running the Python client of $commit"
  timeout 300 "$MADE/python/bin/python" -B "$MADE/$commit/source/schema/examples/python/example.py" "${NARAD_SERVER%%,*}" --records 1000
done
