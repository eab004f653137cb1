#!/usr/bin/env bash
# The example clients of schema/examples, in Python, C++, JavaScript and Go, against a secure cluster: each produces,
# consumes and acks, and checks every record by its content. Installs what is missing, ends and removes what it
# started; the exit code is 0 only when every example has succeeded.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

RECORDS=1000
[[ "${NARAD_LONG:-}" != 1 ]] || RECORDS=10000
EXAMPLE_SECONDS=300
EXAMPLES="$ROOT/schema/examples"
MADE="$TARGET_DIR/examples"
LANGUAGES=()

usage() {
  cat <<USAGE
usage: scripts/examples.sh [--records N] [python] [cpp] [javascript] [go]

  --records N   how many records each example produces at least (default: $RECORDS)

Without a language all are run. What is built and installed for them is in target/examples.
  NARAD=FILE    the program to start the nodes with (default: it is built)
  NARAD_LONG=1  10000 records, and a second pass without TLS
USAGE
}

while (($#)); do
  case "$1" in
  --records)
    [[ "${2:-}" =~ ^[1-9][0-9]*$ ]] || wrong_usage "--records wants a number"
    RECORDS="$2"
    shift
    ;;
  python | cpp | javascript | go) LANGUAGES+=("$1") ;;
  -h | --help)
    usage
    exit 0
    ;;
  *) wrong_usage "unknown argument '$1'" ;;
  esac
  shift
done
((${#LANGUAGES[@]})) || LANGUAGES=(python cpp javascript go)

exec </dev/null
cd "$ROOT"
source "$ROOT/scripts/lib/clients-lib.sh"

python_prepare() { python_environment "$MADE/python" "$EXAMPLES/python/requirements.txt"; }

python_run() {
  timeout "$EXAMPLE_SECONDS" "$MADE/python/bin/python" \
    "$EXAMPLES/python/example.py" "$1" --records "$RECORDS"
}

cpp_prepare() {
  ensure_packages c++=build-essential make=make capnp=capnproto
  ensure_libraries capnp-rpc=libcapnp-dev

  # make splits file names at spaces, so it works on a copy in which all paths are relative.
  mkdir -p "$MADE/cpp"
  cp --preserve=timestamps --parents schema/*.capnp schema/examples/cpp/{Makefile,*.cc,*.h} "$MADE/cpp"
  make --silent -C "$MADE/cpp/schema/examples/cpp" BUILD=../../.. CXXFLAGS=-O0
}

cpp_run() { timeout "$EXAMPLE_SECONDS" "$MADE/cpp/example" "$1" "$RECORDS"; }

javascript_prepare() {
  local made="$MADE/javascript" wanted
  node_environment "$made" "$EXAMPLES/javascript"
  cp "$EXAMPLES"/javascript/*.js "$made"
  wanted="$(cat schema/schema.cgr "$made"/{generate.js,installed} | cksum)"
  [[ "$(cat "$made/generated" 2>/dev/null || true)" == "$wanted" ]] && return 0
  (cd "$made" && node generate.js "$ROOT/schema/schema.cgr")
  printf '%s\n' "$wanted" >"$made/generated"
}

javascript_run() { timeout "$EXAMPLE_SECONDS" node "$MADE/javascript/example.js" "$1" "$RECORDS"; }

go_prepare() {
  ensure_packages go=golang-go
  local -x GOCACHE="$MADE/go-cache" GOPATH="$MADE/go-path" CGO_ENABLED=0
  (cd "$EXAMPLES/go" && gofmt -d . | (! grep .) && go vet ./... && go build -buildvcs=false -o "$MADE/go" ./example)
  (cd "$EXAMPLES/go" && go test -vet=off .)
}

# Nothing listens at its first address.
go_run() {
  "$NARAD" topic create go-jobs >/dev/null
  NARAD_SERVER="127.0.0.1:1,$1" timeout "$EXAMPLE_SECONDS" "$MADE/go" "$RECORDS"
}

# refused WORDS: each example that takes all kinds of credentials must fail in this environment, and say so.
refused() {
  local language said
  for language in "${LANGUAGES[@]}"; do
    [[ "$language" == python || "$language" == cpp ]] || continue
    if said="$("${language}_run" "$NARAD_SERVER" 2>&1)" || [[ "$said" != *FAILED*"$1"* ]]; then
      die "the example in $language should have failed with '$1'" "it said: $said"
    fi
    printf 'as expected: %s\n' "${said##*FAILED: }"
  done
}

# refused_server HOLDER WORDS: the same at a server whose certificate no node would start with.
refused_server() {
  local address
  address="127.0.0.1:$(scripts/lib/ports.sh "$RUN")"
  setpriv --pdeathsig KILL openssl s_server -www -accept "$address" -cert "$NARAD_CERTS_DIR/$1.crt" -key "$NARAD_CERTS_DIR/$1.key" &>/dev/null &
  remember_process "$RUN/background.pid" $!
  NARAD_SERVER="$address" refused "$2"
  signal_remembered TERM "$RUN/background.pid"
}

# Before the examples run, so that the short lifetimes are over afterwards.
prepare_refusals() {
  ensure_packages openssl=openssl
  "$NARAD" user add reader consume:orders <<<"a good password"
  "$NARAD" cert user reader
  "$NARAD" cert user late --lifetime 1s
  "$NARAD" cert node late --lifetime 1s
  "$NARAD" --certs-dir "$RUN/other" cert ca
  "$NARAD" --certs-dir "$RUN/other" cert user reader
}

refusals() {
  NARAD_CERTS_DIR="" refused "no certificate: a login needs TLS"
  NARAD_CERTS_DIR="$RUN/other" refused "unknown authority: the node's"
  refused_server user.reader "wrong name"
  refused_server node.late "the node's certificate has expired"
  local -x NARAD_TOKEN_FILE=""
  refused "no certificate and no login"
  NARAD_CERTS_DIR="" refused "requires TLS"
  NARAD_USER=nobody refused "no certificate: cannot read"
  NARAD_USER=late refused "our certificate has expired"
  NARAD_USER=reader NARAD_PASSWORD="a bad password" refused "wrong"
  NARAD_USER=reader NARAD_PASSWORD="a good password" refused "lacks the grant create:"
  NARAD_USER=reader refused "lacks the grant create:"
  cat "$NARAD_CERTS_DIR/ca.crt" >>"$RUN/other/ca.crt"
  NARAD_CERTS_DIR="$RUN/other" NARAD_USER=reader refused "unknown authority: our"
}

run_examples() {
  local language
  for language in "${LANGUAGES[@]}"; do
    began "running the example in $language"
    "${language}_run" "$NARAD_SERVER" || die "the example failed, or took longer than $EXAMPLE_SECONDS s"
  done
}

NARAD="$(program)"
export NARAD
mkdir -p "$MADE"
MADE="$(cd "$MADE" && pwd)" # go builds in another directory
for language in "${LANGUAGES[@]}"; do
  began "preparing the example in $language"
  "${language}_prepare"
done

lock_machine
RUN="$(scratch_dir narad-examples)"
export NARAD_CLUSTER="$RUN/cluster" NARAD_CLUSTER_STEADY=1
began "starting three nodes with TLS and logins"
scripts/cluster.sh up 3 --secure
eval "$(scripts/cluster.sh env)"
prepare_refusals >/dev/null
run_examples
began "trying wrong credentials"
refusals
scripts/cluster.sh down

if [[ "${NARAD_LONG:-}" == 1 ]]; then
  began "starting three nodes without TLS"
  scripts/cluster.sh up 3
  eval "$(scripts/cluster.sh env)"
  run_examples
fi
say "all examples succeeded"
