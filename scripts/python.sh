#!/usr/bin/env bash
# The Python package of schema/python: lints it, builds the sdist and from that the wheel, installs
# the wheel in a fresh environment, and tests it against three secure clusters whose partitions move
# and whose nodes restart. tests/runner.py divides the files among them, and says which are steady.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

usage() {
  cat <<'USAGE'
usage: scripts/python.sh [--bench [SECONDS] | --jobs | -k PATTERN]

  --bench [SECONDS]   instead of the tests, compare with the bare schema (default: 20 s); fails below 0.8
  --jobs              instead of the tests, compare whole jobs with redis-py on Redis, in clear text; fails below 1.1
  -k PATTERN          only the tests whose names contain this

The wheel and the sdist are left in target/python/dist.
  NARAD=FILE          the program to start the nodes with (default: it is built)
  NARAD_CASE_WORKER=FILE
                      the Rust worker for the table of the workers' rules, with outage_client in the same
                      directory (default: they are built)
  NARAD_OUTAGE_RULE=PATTERN, NARAD_OUTAGE_CLIENTS=rust,asyncio,blocking,node
                      a part of the table of outages (-k OutageTable)
  NARAD_OUTAGE_PATIENCE_S=N
                      how long one of its steps waits before it fails (default: 60)
  NARAD_PYTHON=FILE   the interpreter, 3.9 or newer (default: python3)
  NARAD_TEST_EAGER=1  run the tests on event loops with eager tasks; needs Python 3.12
  NARAD_LONG=1        install the wheel with pip instead of uv
USAGE
}

NODES=3
STEADY=0 # a benchmark measures the defaults
SECURE=(--secure)
case "$#:${1:-}" in
0: | 2:-k) JOB=(runner.py "${@:2}") STEADY=1 ;;
[12]:--bench)
  [[ "${2:-20}" =~ ^[1-9][0-9]{0,1}$ ]] || wrong_usage "--bench wants 1 to 99 seconds"
  JOB=(bench.py "${2:-20}")
  NODES=1 # forwarding would hide the client's cost
  ;;
1:--jobs) JOB=(bench_jobs.py) NODES=1 SECURE=() ;;
1:-h | 1:--help) usage && exit 0 ;;
*) wrong_usage "unknown arguments '$*'" ;;
esac

if [[ -n "${NARAD_PYTHON:-}" ]]; then
  new_enough "$NARAD_PYTHON" || die "NARAD_PYTHON=$NARAD_PYTHON is no Python 3.9 or newer with pip"
  NARAD_PYTHON="$(realpath -s "$(command -v "$NARAD_PYTHON")")"
fi

exec </dev/null
cd "$ROOT"
source "$ROOT/scripts/lib/clients-lib.sh"
# Each test and each file has a deadline of its own. This one is for the whole run.
HANG_SECONDS=1200
MADE="$(readlink -m "$TARGET_DIR/python")"
TOOLS="$MADE/tools/bin"
NARAD="$(program)"
export NARAD
if [[ -z "${NARAD_CASE_WORKER:-}" && "${JOB[0]}" != bench* ]]; then
  build_debug
  NARAD_CASE_WORKER="$(readlink -m "$TARGET_DIR/debug/examples/case_worker")"
  export NARAD_CASE_WORKER
fi
RUN="$(scratch_dir narad-python)"
export NARAD_CLUSTER="$RUN/cluster"
cd schema/python
python_environment "$MADE/tools" requirements-dev.txt
# Apart from the wheel's environment, where they could hide a dependency that the package does not declare.
HOSTS="$MADE/hosts"
[[ -z "${NARAD_PYTHON:-}" ]] || HOSTS+="-$("$NARAD_PYTHON" -c 'import platform; print(platform.python_version())')"
python_environment "$HOSTS" requirements-test.txt "${NARAD_PYTHON:-}"
NARAD_TEST_PACKAGES="$("$HOSTS/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
export NARAD_TEST_PACKAGES

began "linting"
"$TOOLS/ruff" check --no-cache . ../examples/python/example.py
"$TOOLS/ruff" format --no-cache --check . ../examples/python/example.py
"$TOOLS/mypy" --cache-dir "$MADE/mypy" src
"$TOOLS/ruff" check --no-cache "$ROOT/node/tests/monitoring" "$ROOT"/bench/{outage,race} "$ROOT/scripts/lib"
"$TOOLS/mypy" --strict --cache-dir "$MADE/mypy" "$ROOT/scripts/lib/rust_api.py"

began "building"
rm -rf -- "$MADE/dist"
"$TOOLS/hatchling" build --target sdist --directory "$MADE/dist"
tar -xzf "$MADE"/dist/narad-*.tar.gz -C "$RUN"
(cd "$RUN"/narad-*/ && "$TOOLS/hatchling" build --target wheel --directory "$MADE/dist")

began "installing the wheel"
"$HOSTS/bin/python" -m venv --without-pip "$RUN/env"
INSTALL=(install_python_packages "$RUN/env")
[[ "${NARAD_LONG:-}" != 1 ]] || INSTALL=("$TOOLS/pip" --python "$RUN/env" install --quiet --disable-pip-version-check --no-input)
"${INSTALL[@]}" --constraint ../examples/python/requirements.txt "$MADE"/dist/narad-*.whl
if [[ "${1:-}" == --jobs ]]; then
  ensure_packages redis-server=redis-server
  "${INSTALL[@]}" redis==6.4.0 hiredis==3.2.1
fi

if [[ "${JOB[0]}" != bench* ]]; then
  began "installing the package for Node.js, which has the same tables of cases"
  export NARAD_TEST_NODE_PROJECT="$RUN/node"
  javascript_package "$MADE/javascript" "$NARAD_TEST_NODE_PROJECT"
fi

began "starting a cluster"
lock_machine
NARAD_CLUSTER_STEADY="$STEADY" "$ROOT/scripts/cluster.sh" up "$NODES" "${SECURE[@]}" >/dev/null
eval "$("$ROOT/scripts/cluster.sh" env)"

began "running the package"
cd tests
# Only npm needs these authorities, and reading them would double the cost of starting a worker.
unset NODE_EXTRA_CA_CERTS
timeout --foreground --signal=ABRT "$HANG_SECONDS" "$RUN/env/bin/python" -E "${JOB[@]}"
say "done in $SECONDS s"
