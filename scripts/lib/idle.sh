#!/usr/bin/env bash
# usage: scripts/lib/idle.sh COMMAND...
# Runs a command on the processor time that nothing else wants, so that a build starves no test.
#
# A priority counts only within a scheduling group. With autogroups, each session is one, and
# scripts/cluster.sh gives every node a session. So the command gets a session too, whose whole
# group has the lowest priority. Ctrl-C does not reach that session, so its leader ends it when
# this script has ended.
set -euo pipefail

if [[ "${1:?usage: scripts/lib/idle.sh COMMAND...}" != --lead-session ]]; then
  setsid setpriv --pdeathsig TERM "$0" --lead-session "$@" &
  wait $!
  exit
fi
shift
trap 'trap - TERM && kill 0' TERM

# The kernel lets users other than root change a group only once in 100 ms, counted over the machine.
for _ in {1..10}; do
  [[ -e /proc/self/autogroup ]] || break
  echo 19 2>/dev/null >/proc/self/autogroup && break
  sleep 0.1
done

chrt --idle 0 "$@" &
wait $!
