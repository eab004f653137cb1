"""Leaves a node that falls silent, and forks. The child has to end the suspicion by itself."""

import os
import sys
import time

import narad

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

# Only the given addresses lead to the cluster, and a dial to the silent one would hang.
narad._connection.known_nodes.KnownNodes.update = lambda *_, **__: None
narad._connection.connector.NEXT_DIAL_S = 600
narad._connection.connection._SILENT_S = 600

client = narad.BlockingClient(call_s=600)
print(client.info().id, flush=True)
input()
print(client.info().id, flush=True)

if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))

print(client.info().id, flush=True)
input()
line = client._executor.client._channel
while line.suspects.by_address:
    line.probes.probe_suspects()
    time.sleep(0.02)
