"""Produces in exit functions of every kind. Arguments: a topic, and "unused", "used" or "thread"."""

import atexit
import logging
import logging.handlers
import queue
import sys

topic, use = sys.argv[1:]


def send(text):
    client.produce(topic, [narad.Record(text.encode())])


class Sending(logging.Handler):
    def emit(self, record):
        send(record.getMessage())


class Buffer(logging.handlers.BufferingHandler):
    def flush(self):
        while self.buffer:
            send(self.buffer.pop().getMessage())


if use == "thread":
    lines = queue.Queue()
    listener = logging.handlers.QueueListener(lines, Sending())
    listener.start()
    atexit.register(listener.stop)
    atexit.register(lines.put, logging.makeLogRecord({"msg": "thread"}))
atexit.register(send, "early")

import narad  # noqa: E402

client = narad.BlockingClient()
if use != "unused":
    client.info()
atexit.register(send, "late")
logging.getLogger("audit").addHandler(Buffer(100))
logging.getLogger("audit").error("buffer")
