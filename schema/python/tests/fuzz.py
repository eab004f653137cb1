"""Feeds changed answers to the protocol core and to the readers above it. usage: fuzz.py SECONDS [SEED]

Whatever the bytes, a question ends with results or a `Failure`, and results are read or refused as malformed.
"""

import random
import struct
import sys
import time
from functools import partial
from pathlib import Path

import capnp

import narad
from narad import _records, _views
from narad._connection.known_nodes import read_members
from narad._protocol.frames import Frames
from narad._protocol.session import MALFORMED, Failure, Session

#: The whole protocol, as pycapnp has it, and not the package's own excerpt.
HOME = Path(capnp.__file__).parent
_parser = capnp.SchemaParser()
RPC = _parser.load(str(HOME / "rpc.capnp"), imports=[str(HOME.parent)])

ERROR = {"code": "busy", "message": "full", "hint": "wait", "detail": "{}"}
RECORD = {"key": b"k", "value": b"v" * 20, "headers": [{"name": "a", "value": b"1"}], "dedupId": b"i"}
MEMBER = {"id": "n1", "addr": "a:1", "holds": [{"kind": "minVoters"}]}
TOPIC = {"name": "t", "settings": {"deadLetter": "d"}, "partitions": [{"owner": "n1", "backlog": {"blockedBy": "key"}}]}
#: Methods, each with results and what a client does with those.
CALLS = {
    "produceFull": (
        {"results": [{"committed": {"offset": 1}}, {"accepted": None}, {"error": ERROR}]},
        lambda answer: list(map(_records.read_placed_full, answer.results)),
    ),
    "consume": (
        {"records": [{"lease": {"nonce": 7}, "record": RECORD}] * 2, "acked": [{"ok": None}, {"error": ERROR}]},
        lambda answer: (list(map(_records.read_settled, answer.acked)), _records.read_deliveries(answer)),
    ),
    "members": ({"members": [MEMBER]}, lambda answer: read_members(answer.members)),
    "describeTopic": ({"topic": TOPIC}, lambda answer: _views.view(narad.Topic, answer.topic)),
    "listJobs": ({"jobs": [{"record": RECORD}]}, partial(_views.view, narad.Jobs)),
    "cancel": ({"outcome": "running"}, lambda answer: _views.enumerant(answer.outcome)),
    "login": ({"error": ERROR}, lambda answer: narad.NaradError.read(answer.error)),
}
EDGES = [0, 1, 2, 3, 7, 510, 511, 1 << 16, (1 << 29) - 1, 1 << 30, 1 << 31, (1 << 32) - 4, (1 << 32) - 1]


def answer(question, method=None, *, first_words=1_024, **fields):
    """A Return with the method's results from `CALLS`, and a capability."""
    message = RPC.Message.new_message(first_words, **{"return": {"answerId": question.id, **fields}})
    if not fields.keys() - {"noFinishNeeded"}:
        payload = getattr(message, "return").init("results")
        payload.capTable = [{"senderHosted": 5}]
        if method:
            payload.content.as_struct(narad.schema.Node.schema.methods[method].result_type).from_dict(CALLS[method][0])
    return message.to_bytes()


def opened():
    """A session whose bootstrap is answered."""
    session = Session()
    session.receive(answer(session.bootstrap()))
    session.take_unsent()
    return session


def other_message(draw, question):
    exception = {"type": draw.choice(["failed", "disconnected", "unimplemented"]), "reason": "narad:goodbye"}
    if draw.random() < 0.5:
        return answer(question, **draw.choice([{"exception": exception}, {"canceled": None}]))
    kinds = [{"abort": exception}, {"resolve": {"cap": {"senderHosted": 1}}}, {"call": {}}, {"join": {}}]
    return RPC.Message.new_message(**draw.choice([*kinds, {"unimplemented": {"call": {}}}])).to_bytes()


def changed(draw, data):
    data = bytearray(data)
    for _ in range(draw.choice([0, 1, 1, 2, 8])):
        at, source, kind = draw.randrange(len(data) - 8), draw.randrange(len(data) // 8) * 8, draw.random()
        if kind < 0.4:
            data[at] ^= 1 << draw.randrange(8)
        elif kind < 0.6:
            data[at] = draw.randrange(256)
        elif kind < 0.8:
            struct.pack_into("<I", data, at & ~3, draw.choice(EDGES))
        elif kind < 0.97:
            data[at & ~7 : (at & ~7) + 8] = data[source : source + 8]
        else:
            data[at:at] = draw.randbytes(draw.randrange(1, 17))
    return bytes(data)


def one_round(seed):
    """Returns how each question has ended: "read", "malformed" or "failed"."""
    draw, session = random.Random(seed), opened()
    if draw.random() < 0.1:
        session.forward_to_bridge = bytes
    questions = [(method, session.call(method, (), {})) for method in draw.sample(list(CALLS), 3)]
    messages = [answer(question, method, first_words=draw.choice([1, 8, 1_024])) for method, question in questions]
    if draw.random() < 0.3:
        messages.insert(draw.randrange(4), other_message(draw, questions[0][1]))
    if draw.random() < 0.2:
        session.cancel(questions.pop()[1])
    data = changed(draw, b"".join(messages))
    while data:
        size_bytes = draw.choice([1, 5, 8, 100, len(data), len(data)])
        session.receive(data[:size_bytes])
        data = data[size_bytes:]
    for _, segments in Frames().feed(session.take_unsent()):
        assert str(RPC.Message.from_segments(segments).which()) in ("call", "finish", "unimplemented")
    session.end(Failure("the end"))
    return [ending(method, question.outcome) for method, question in questions]


def ending(method, outcome):
    if isinstance(outcome, Failure):
        return "failed"
    try:
        CALLS[method][1](outcome)
    except MALFORMED:
        return "malformed"
    return "read"


def main():
    end = time.monotonic() + float(sys.argv[1])
    first = seed = int(sys.argv[2]) if sys.argv[2:] else time.time_ns()
    print(f"from seed {first}", flush=True)
    while time.monotonic() < end:
        try:
            one_round(seed)
        except BaseException:
            print(f"seed {seed} has failed", file=sys.stderr)
            raise
        seed += 1
    print(f"{seed - first} rounds")


if __name__ == "__main__":
    main()
