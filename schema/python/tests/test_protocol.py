"""The protocol core, without a network."""

import ast
import struct
import tracemalloc
import unittest
from collections import Counter
from pathlib import Path

from fuzz import RPC, answer, one_round, opened

import narad
from narad._protocol.frames import MESSAGE_MAX_BYTES, Frames
from narad._protocol.session import Failure, Goodbye, Unimplemented


def sent_messages(session):
    return [RPC.Message.from_segments(segments) for _, segments in Frames().feed(session.take_unsent())]


def sent(session):
    return [message.to_dict() for message in sent_messages(session)]


class Protocol(unittest.TestCase):
    def setUp(self):
        self.session = opened()
        self.question = self.session.call("consume", (), {"topic": "t"})
        self.session.take_unsent()

    def finished(self):
        return [(one["finish"]["questionId"], one["finish"]["releaseResultCaps"]) for one in sent(self.session)]

    def test_a_receipt_is_released_when_its_caller_has_the_answer(self):
        data = answer(self.question, "consume", first_words=1)
        for at in range(len(data)):
            self.assertIsNone(self.question.outcome)
            self.session.receive(data[at : at + 1])
        self.assertEqual((len(self.question.outcome.records), sent(self.session)), (2, []))
        self.session.confirm(self.question)
        self.assertEqual(self.finished(), [(self.question.id, True)])

    def test_no_finish_is_sent_that_the_node_does_not_need(self):
        self.session.receive(answer(self.question, "consume", noFinishNeeded=True))
        self.session.confirm(self.question)
        self.assertEqual((len(self.question.outcome.records), self.finished()), (2, []))

    def test_a_cancelled_question_is_finished_once_and_takes_one_answer(self):
        question = self.session.call("info", (), {})
        self.session.take_unsent()
        self.session.cancel(question)
        self.session.receive(answer(question))
        self.assertEqual((self.session.ended, self.finished()), (None, [(question.id, True)]))
        self.session.receive(answer(question))
        self.assertRegex(str(self.session.ended), "no question")

    def test_a_cancelled_consume_keeps_its_receipt_until_its_records_are_back(self):
        for is_crossed in True, False:
            self.setUp()
            steps = [lambda: self.session.cancel(self.question)]
            steps.insert(is_crossed, lambda: self.session.receive(answer(self.question, "consume")))
            for step in steps:
                step()

            finish, call = sent_messages(self.session)
            self.assertEqual((finish.finish.questionId, finish.finish.releaseResultCaps), (self.question.id, False))
            nack = call.call.params.content.as_struct(narad.schema.Node.schema.methods["nack"].param_type)
            self.assertEqual((nack.topic, len(nack.leases), nack.unread), ("t", 2, True))

            self.session.receive(answer(self.session._questions[call.call.questionId], noFinishNeeded=True))
            self.assertEqual([one["release"]["referenceCount"] for one in sent(self.session)], [1])
            self.assertTrue(self.session.is_idle())

    def test_ids_go_round_past_those_in_use(self):
        login = self.session.call("login", ("ann", "secret"), {})
        self.session.receive(answer(login))
        self.session.receive(answer(self.question, "consume"))
        self.question = self.session.call("info", (), {})
        self.session._next_id = (1 << 31) - 1
        ids = [self.session.call("info", (), {}).id for _ in range(2)]
        self.assertEqual(ids, [(1 << 31) - 1, self.question.id + 1])

    def test_only_a_goodbye_says_that_no_call_has_started(self):
        for kind, reason, wanted in [
            ("disconnected", "narad:goodbye", Goodbye),
            ("disconnected", "other", Failure),
            ("unimplemented", "narad:goodbye", Failure),
        ]:
            self.setUp()
            self.session.receive(RPC.Message.new_message(abort={"type": kind, "reason": reason}).to_bytes())
            self.assertIs(type(self.question.outcome), wanted)

    def test_a_missing_method_fails_only_its_call(self):
        self.session.receive(answer(self.question, exception={"type": "unimplemented"}))
        self.assertEqual((type(self.question.outcome), self.session.ended), (Unimplemented, None))

    def test_unknown_messages_are_echoed_up_to_a_bound(self):
        unknown = RPC.Message.new_message(join={"questionId": 9}).to_bytes()
        self.session.receive(unknown)
        self.assertEqual([one["unimplemented"]["join"]["questionId"] for one in sent(self.session)], [9])
        self.session.receive(unknown * 100)
        self.assertRegex(str(self.question.outcome), "unknown kinds")

    def test_an_announced_size_takes_no_memory_and_has_a_bound(self):
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.session.receive(struct.pack("<II", 0, MESSAGE_MAX_BYTES // 8 - 1))
        self.assertLess(tracemalloc.get_traced_memory()[1], 1 << 20)
        self.assertIsNone(self.session.ended)
        for data, why in (struct.pack("<II", 0, MESSAGE_MAX_BYTES // 8), "larger"), (b"HTTP/1.1 400", "does not speak"):
            self.setUp()
            self.session.receive(data)
            self.assertRegex(str(self.question.outcome), why)

    def test_changed_answers_crash_nothing(self):
        endings = Counter(ending for seed in range(500) for ending in one_round(seed))
        self.assertEqual(set(endings), {"read", "malformed", "failed"})


class Layers(unittest.TestCase):
    def test_no_module_imports_from_a_higher_layer(self):
        layers = ["_process", "_protocol", "_connection", "_client", "_worker", "_asyncio", "_blocking", "__init__"]
        rank, home = {name: at for at, name in enumerate(layers)}, Path(narad.__file__).parent
        for file in home.rglob("*.py"):
            path = file.relative_to(home).with_suffix("").parts
            for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
                if isinstance(node, ast.ImportFrom) and node.level == len(path):
                    # The other modules hold plain values, and lie below all layers.
                    imported = rank.get(node.module.partition(".")[0], -1)
                    self.assertLessEqual(imported, rank.get(path[0], -1), f"{file} imports {node.module}")
