#!/usr/bin/env bash
# `narad work` for worker_cases.toml, which explains its arguments and jobs.

JOB='echo "$NARAD_TOPIC $NARAD_OFFSET $NARAD_DELIVERIES"
job=$(cat)
case $job in wait\ * | block\ * | hang\ *) until [ -e go ]; do sleep 0.05; done; job=${job#* };; esac
case $job in
  fail\ *) printf "%s\n" "${job#* }" >&2; exit 1;;
  reject\ *) printf "%s\n" "${job#* }" >&2; exit 65;;
  postpone) exit 75;;
  sh*) eval "${job#sh}";;
esac'
FLAGS=(
  --reject-on 65 --postpone-on 75 --postpone-for "$((DELAY_MS > 0 ? DELAY_MS : 0))ms"
  ${CONCURRENCY:+--concurrency $CONCURRENCY} ${COUNT:+--count $COUNT} ${AHEAD:+--ahead $AHEAD}
  ${TIME_LIMIT_MS:+--time-limit ${TIME_LIMIT_MS}ms} ${VISIBILITY_MS:+--visibility-ms ${VISIBILITY_MS}ms}
  ${UNTIL_EMPTY_MS:+--until-empty --timeout ${UNTIL_EMPTY_MS}ms}
)

for topics in "${@:1:$#-1}"; do "$NARAD" work "$topics" "${FLAGS[@]}" -- sh -c "$JOB"; done
exec "$NARAD" work "${@: -1}" "${FLAGS[@]}" -- sh -c "$JOB"
