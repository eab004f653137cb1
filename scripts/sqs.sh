#!/usr/bin/env bash
# The SQS interface, tested against real nodes with real clients.
set -Eeuo pipefail
source "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/lib/lib.sh"

if [[ "${1:-}" == -h || "${1:-}" == --help ]]; then
  cat <<'USAGE'
usage: scripts/sqs.sh [PYTEST ARGS]

  NARAD=FILE                      the program (default: it is built)
  NARAD_SQS_PROTOCOL=json|query   only with today's boto3, or only with the old one (default: both)
  NARAD_LONG=1                    10,000 Celery tasks instead of 1,000, the AWS command line, and more in both protocols
USAGE
  exit 0
fi

exec </dev/null
PATH="$PATH:/usr/sbin"
DEBIAN=/usr/lib/python3/dist-packages

# old_boto3 DIR: fills DIR with a boto3 that speaks the Query protocol.
old_boto3() {
  flock "$APT_LOCK" test -d "$DEBIAN/boto3" || install_packages python3-boto3
  if zgrep -qE '"protocol": ?"query"' "$DEBIAN"/botocore/data/sqs/*/service-2.json*; then
    mkdir "$1"
    ln -s "$DEBIAN"/{boto3,botocore,urllib3,requests,chardet} "$1"
  else
    say "this distribution's boto3 speaks JSON; taking an older one from PyPI for the Query protocol"
    install_python_packages "$VENV" --no-deps --target "$1" -r requirements-query.txt
  fi
}

other_clients() {
  # The tests run Debian's command line, whatever other one is on the path.
  [[ "${NARAD_LONG:-}" != 1 ]] || flock "$APT_LOCK" test -x /usr/bin/aws || install_packages awscli
  node_environment "$VENV/javascript" javascript
  export NARAD_NODE_MODULES="$VENV/javascript/node_modules"
}

ensure_packages nginx=nginx haproxy=haproxy
prepare_pytest sqs
for protocol in ${NARAD_SQS_PROTOCOL:-json query}; do
  case "$protocol" in
  json) other_clients ;;
  query) old_boto3 "$RUN/query-packages" ;;
  *) wrong_usage "NARAD_SQS_PROTOCOL is json or query" ;;
  esac
  step "$protocol protocol" env NARAD_SQS_PROTOCOL="$protocol" PYTHONPATH="$RUN/$protocol-packages" \
    "$VENV/bin/pytest" --basetemp "$RUN/$protocol" "$@"
done
