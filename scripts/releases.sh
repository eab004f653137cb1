#!/usr/bin/env bash
# usage: [NARAD=PROGRAM] scripts/releases.sh [--all]
# Checks the promises to users against the last release: old and new nodes in one cluster, its examples unchanged with
# today's packages, and its packages for Python and Node.js with today's nodes.
# --all adds 0.20.0, 0.19.0, 0.18.0, 0.17.0, 0.16.0, 0.12.0, 0.9.0, 0.3.1 and 0.1.0.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"
FIRST=93ab33d
# node/tests/operations/releases.rs names them too.
RELEASES=(b389d6ef)
TESTS=releases::last::
if [[ "${1:-}" == --all ]]; then
  RELEASES+=(1eb94024 53ea34f9 91ed643f 07d75550 50a25699 e4bef835 2d3ea5f e1ba752 "$FIRST")
  TESTS=releases::
  shift
fi
no_arguments "$@"
cd "$ROOT"
exec </dev/null
has_commit "${RELEASES[-1]}" || skip "this clone has no history; git fetch --unshallow brings it"
source scripts/lib/clients-lib.sh
MADE="$(realpath -m "$TARGET_DIR/releases")"

for commit in "${RELEASES[@]}"; do
  began "building $commit"
  scripts/build-old-release.sh "$commit" >/dev/null
done
began "running old and new nodes together"
lock_machine
scripts/lib/nextest.sh releases "$TESTS"

# 0.16.0 stands for all nodes with which the worker takes its slower path.
for commit in "${RELEASES[@]}"; do
  [[ "$commit" == "${RELEASES[0]}" || "$commit" == 50a25699 ]] || continue
  began "running the package for Node.js with $commit"
  scripts/javascript.sh --beside "$MADE/$commit/narad" "$MADE/$commit/source"
done

# The examples are compiled against the libraries of the test build: a package of their own would build them all again.
began "preparing the examples"
mapfile -t libraries < <(compile test --workspace --locked --no-run --quiet --message-format json | jq -r '
  select(.reason == "compiler-artifact" and ((.package_id | test("#nix@0.30"))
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
for commit in "${RELEASES[@]}"; do
  old="$MADE/$commit/source"
  began "running the Python client of $commit"
  python_example "$old/schema/examples/python"
  # The packages came after the first release.
  [[ "$commit" != "$FIRST" ]] || continue
  began "running the examples of $commit with today's packages"
  for example in wire/client/examples/jobs wire/examples/work_queue; do
    rustc --edition 2024 -C strip=debuginfo -L "dependency=$TARGET_DIR/debug/deps" "${libraries[@]}" \
      -o "$RUN/${example##*/}" "$old/$example.rs"
  done
  for source in "$old"/wire/client/{examples,tests/programs}/*.rs; do
    [[ ! -e "$source" ]] || rustc --edition 2024 --emit metadata -L "dependency=$TARGET_DIR/debug/deps" "${libraries[@]}" \
      --out-dir "$RUN" "$source"
  done
  timeout 300 "$RUN/jobs"
  timeout 300 "$RUN/work_queue" "${NARAD_SERVER%%,*}"
  # Away from its own package, which lies beside it.
  cp "$old/schema/examples/python/example.py" "$RUN"
  PYTHONPATH="$ROOT/schema/python/src" python_example "$RUN"
done
