"""The questions of one connection, and the messages that ask and answer them. pycapnp is only the codec.

A consume's receipt is released when its caller takes the answer, and never with a later call: a
disconnect in between would give back a job that runs. Records that no caller takes go back unread.
"""

from __future__ import annotations

import functools
import re
import struct
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import capnp

from .._records import schema
from .frames import Frames, ProtocolError

_parser = capnp.SchemaParser()
rpc: Any = _parser.load(str(Path(__file__).with_name("rpc.capnp")))

#: What pycapnp raises while it reads a malformed message.
MALFORMED = (capnp.KjException, UnicodeDecodeError)
#: The ids of our questions go round in this range. Those below are a guest's, and some peers reserve those above.
_FIRST_ID = 1 << 30
_END_ID = 1 << 31
#: Words that may be read for each word of a message. Pointers that overlap could otherwise make endless work.
_READS_PER_WORD = 8
#: Messages of unknown kinds that are echoed. A node sends none, and a peer that does not read must not pile echoes up.
_ECHOES_MAX = 16
_ECHO_MAX_BYTES = 1 << 10
_DISCONNECTED = 2
_UNIMPLEMENTED = 3
#: The reason with which a stopping node aborts a connection. No call that is still unanswered was started.
_GOODBYE = "narad:goodbye"
#: The reason with which a closing client says that it has read none of the answers that it has not
#: confirmed.
_UNREAD = "narad:unread"
#: Their answers have the `Node` for later calls, so they are never finished.
_GRANTS_NODE = frozenset({"bootstrap", "login"})

# Fields that are looked up once take a fifth of the time of pycapnp's attributes.
_CALL, _RETURN, _ABORT = map(rpc.Message.schema.fields.get, ("call", "return", "abort"))
_QUESTION_ID, _PARAMS = map(rpc.Call.schema.fields.get, ("questionId", "params"))
_ANSWER_ID, _NO_FINISH, _RESULTS = map(rpc.Return.schema.fields.get, ("answerId", "noFinishNeeded", "results"))
_CONTENT = rpc.Payload.schema.fields["content"]
_NODE_ID = schema.Node.schema.node.id
#: A message of one word: the segment table, the `Message` up to its pointer, and that word.
_short_message = struct.Struct("<IIQQQQ").pack
_FINISH = 4
_RELEASE = 6


def _finish(number: int, *, releases: bool = True) -> bytes:
    return _short_message(0, 4, 1 << 48 | 1 << 32, _FINISH, 1 << 32, (not releases) << 32 | number)


def _release(export: int) -> bytes:
    return _short_message(0, 4, 1 << 48 | 1 << 32, _RELEASE, 1 << 32, 1 << 32 | export)


class Failure(Exception):
    """A call has no results. As the reason of a connection's end, it is that of all unanswered calls."""


class Unimplemented(Failure):
    """The node lacks the method."""


class Silence(Failure):
    """The node has not answered in time, so its connection was closed."""


class Goodbye(Failure):
    """The node stops, and has not started the call."""


class _Method(NamedTuple):
    number: int
    params: Any
    results: Any


@functools.cache
def _method(name: str) -> _Method:
    node = schema.Node.schema
    return _Method(node.method_names.index(name), node.methods[name].param_type, node.methods[name].result_type)


class Question:
    """`outcome` is None until it is the results or a `Failure`. Then `on_outcome` is called."""

    __slots__ = ("id", "is_cancelled", "method", "on_outcome", "outcome", "payload", "results_type", "topic")

    def __init__(self, number: int, results_type: Any, method: str) -> None:
        self.id = number
        self.results_type = results_type
        self.method = method
        #: Of a consume, whose answer has to be confirmed or cancelled. None for other calls.
        self.topic: object = None
        self.is_cancelled = False
        self.payload: Any = None
        self.outcome: Any = None
        self.on_outcome: Callable[[], object] | None = None

    def _end(self, outcome: object) -> None:
        self.outcome = outcome
        if self.on_outcome:
            self.on_outcome()


class Session:
    """Its owner writes `take_unsent()` after each method. The first question is `bootstrap`."""

    def __init__(self) -> None:
        self._frames = Frames()
        self._unsent: list[bytes] = []
        #: Those without a Return. One comes for every question, also for a cancelled one.
        self._questions: dict[int, Question] = {}
        #: Ids that are answered and still in use: those that grant the `Node`, and consumes that no
        #: caller has taken.
        self._granting: set[int] = set()
        self._unconfirmed: set[int] = set()
        #: The nacks of unread records that have no answer yet.
        self._giving_back = 0
        self._next_id = _FIRST_ID
        self._latest_method = ""
        self._node: int | None = None
        #: A call of each method on that `Node`, without id and arguments. To copy it is faster than to build it.
        self._blanks: dict[str, tuple[_Method, Any]] = {}
        self._echoes = 0
        #: Gets the messages that are about none of these questions.
        self.forward_to_bridge: Callable[[memoryview], object] | None = None
        self.ended: Failure | None = None

    def take_unsent(self) -> bytes:
        unsent = self._unsent
        self._unsent = []
        return b"".join(unsent)

    def bootstrap(self) -> Question:
        message = rpc.Message.new_message(bootstrap={"questionId": self._next_id})
        return self._ask(message, None, "bootstrap")

    def call(self, name: str, args: Sequence[object], named: Mapping[str, object]) -> Question:
        """Calls a method of `Node`. If pycapnp refuses an argument, nothing is sent."""
        method, blank = self._blanks.get(name) or self._blank(name)
        message = blank.copy()
        call = message._get_by_field(_CALL)
        call._set_by_field(_QUESTION_ID, self._next_id)
        put = call._get_by_field(_PARAMS)._get_by_field(_CONTENT).as_struct(method.params)._set
        for field, value in zip(method.params.fieldnames, args) if args else ():
            put(field, value)
        for field, value in named.items():
            put(field, value)

        self._latest_method = name
        question = self._ask(message, method.results, name)
        if name == "consume":
            question.topic = named.get("topic", "")
        return question

    def _blank(self, name: str) -> tuple[_Method, Any]:
        method = _method(name)
        call = {
            "interfaceId": _NODE_ID,
            "methodId": method.number,
            "target": {"importedCap": self._node or 0},
            "params": {},
        }
        self._blanks[name] = method, rpc.Message.new_message(call=call)
        return self._blanks[name]

    def _ask(self, message: Any, results_type: Any, method: str) -> Question:
        question = Question(self._next_id, results_type, method)
        if self.ended:
            question.outcome = self.ended
            return question
        self._unsent.append(message.to_bytes())
        self._questions[question.id] = question

        while self._next_id in self._questions or self._next_id in self._granting or self._next_id in self._unconfirmed:
            self._next_id = _FIRST_ID + (self._next_id + 1) % (_END_ID - _FIRST_ID)
        return question

    def is_idle(self) -> bool:
        """No answer is to come. That of a cancelled consume may have records to give back."""
        return not self._questions

    def confirm(self, question: Question) -> None:
        """The caller of a consume has its records, so they stay leased when the connection ends."""
        if question.id in self._unconfirmed:
            self._unconfirmed.remove(question.id)
            self._unsent.append(_finish(question.id))

    def cancel(self, question: Question) -> None:
        """The node ends the call. What that has leased goes back, also if its answer is on the way or here."""
        is_answered = question.outcome is not None
        if self.ended or question.is_cancelled or (is_answered and question.topic is None):
            return
        question.is_cancelled = True

        # The node cannot see that a Finish has crossed its answer, and would take it for a
        # confirmation.
        if not is_answered or question.id in self._unconfirmed:
            self._unconfirmed.discard(question.id)
            self._unsent.append(_finish(question.id, releases=question.topic is None))

        if question.payload is not None:
            self._give_back(question)

    def _give_back(self, question: Question) -> None:
        """The receipt goes last: until then, the node gives the records back if the connection ends."""
        try:
            leases = [delivery.lease.to_dict() for delivery in question.outcome.records]
            table = question.payload.capTable
            releases = [_release(entry.senderHosted) for entry in table if entry._has("senderHosted")]
        except MALFORMED as cause:
            return self.end(Failure(error_text(cause)))

        def release() -> None:
            self._giving_back -= 1
            if not self.ended:
                self._unsent += releases

        self._giving_back += 1
        if leases:
            self.call("nack", (), {"topic": question.topic, "leases": leases, "unread": True}).on_outcome = release
        else:
            release()

    def farewell(self) -> bytes:
        """The last message of a client that closes, if records may be leased to it that no caller has.

        A consume counts until the next call, since a signal's exception may have cut it off anywhere.
        """
        is_open = self._giving_back or any(question.topic is not None for question in self._questions.values())
        if self.ended or not (is_open or self._unconfirmed or self._latest_method == "consume"):
            return b""
        return bytes(rpc.Message.new_message(abort={"reason": _UNREAD}).to_bytes())

    def end(self, reason: Failure) -> None:
        """Fails the unanswered questions, and all later ones."""
        if not self.ended:
            questions = self._questions
            self._questions = {}
            self._unsent = []
            self.ended = reason
            for question in questions.values():
                question._end(reason)

    def receive(self, data: bytes) -> None:
        """Takes any bytes. Those that make no sense end the session."""
        try:
            for whole, segments in self._frames.feed(data):
                if self.ended:
                    return
                self._handle(whole, segments)
        except (ProtocolError, *MALFORMED) as cause:
            self.end(Failure(error_text(cause)))

    def _handle(self, whole: memoryview, segments: list[memoryview]) -> None:
        message = rpc.Message.from_segments(segments, len(whole) // 8 * _READS_PER_WORD)
        if message._has_by_field(_RETURN):
            answer = message._get_by_field(_RETURN)
            if (number := answer._get_by_field(_ANSWER_ID)) in self._questions:
                return self._answer(number, answer)
            if number >= _FIRST_ID or not self.forward_to_bridge:
                raise ProtocolError("an answer has no question")
        if self.forward_to_bridge:
            self.forward_to_bridge(whole)
        if message._has_by_field(_ABORT):
            failure = _failure(message.abort)
            self.end(failure if isinstance(failure, Goodbye) else Failure(*failure.args))
        elif message._has("unimplemented"):
            raise ProtocolError("the peer takes no calls")
        elif not self.forward_to_bridge:
            self._echo(message, len(whole))

    def _answer(self, number: int, answer: Any) -> None:
        question = self._questions[number]
        if not question.is_cancelled:
            outcome = self._outcome(question, answer)
            self._finish_answered(question, answer)
            question._end(outcome)
        elif question.topic is not None and answer._has_by_field(_RESULTS):
            question.outcome = self._outcome(question, answer)
            self._give_back(question)
        self._questions.pop(number, None)

    def _finish_answered(self, question: Question, answer: Any) -> None:
        if question.method in _GRANTS_NODE:
            self._granting.add(question.id)
        elif answer._get_by_field(_NO_FINISH):
            pass
        elif question.topic is not None and question.payload is not None:
            self._unconfirmed.add(question.id)
        else:
            self._unsent.append(_finish(question.id))

    def _outcome(self, question: Question, answer: Any) -> object:
        if not answer._has_by_field(_RESULTS):
            if not answer._has("exception"):
                raise ProtocolError("an answer has neither results nor an exception")
            return _failure(answer.exception)
        payload = answer._get_by_field(_RESULTS)
        if question.method in _GRANTS_NODE and len(table := payload.capTable) and table[0]._has("senderHosted"):
            self._node = table[0].senderHosted
            self._blanks = {}
        if self._node is None:
            raise ProtocolError("the peer offers no interface")

        content = payload._get_by_field(_CONTENT)
        results = content if question.results_type is None else content.as_struct(question.results_type)
        question.payload = payload
        return results

    def _echo(self, message: Any, size_bytes: int) -> None:
        self._echoes += 1
        if self._echoes > _ECHOES_MAX or size_bytes > _ECHO_MAX_BYTES:
            raise ProtocolError("the peer sends messages of unknown kinds")
        self._unsent.append(rpc.Message.new_message(unimplemented=message).to_bytes())


def _failure(exception: Any) -> Failure:
    kind = exception.type
    reason = exception.reason
    if kind == _DISCONNECTED and reason.endswith(_GOODBYE):
        return Goodbye(reason)
    return Unimplemented(reason) if kind == _UNIMPLEMENTED else Failure(reason)


def error_text(cause: BaseException) -> str:
    """An exception's first line, without C++ files, assertions and stacks."""
    text = cause.description if isinstance(cause, capnp.KjException) else str(cause)
    return re.sub(r"\S+\.(c\+\+|h):\d+: (failed: )?|\bexpected [^;]+; ", "", text.partition("\n")[0][:1_000])
