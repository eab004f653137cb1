"""A worker whose handler runs a child, and prints its process id. Argument: the topic."""

import signal
import subprocess
import sys

import narad


def handle(_):
    try:
        subprocess.run(["sh", "-c", "echo $$; exec sleep 600"], check=True)
    finally:
        print("failed", flush=True)


signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
with narad.BlockingClient() as client:
    client.work(sys.argv[1], handle)
