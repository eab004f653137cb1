"""The questions of one connection, and the messages that ask and answer them. pycapnp is only the codec.

A receipt is released by the `receive` that brings it, and never with a later call: a disconnect in between would give
back a job that runs.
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
_FIRST_ID, _END_ID = 1 << 30, 1 << 31
#: Words that may be read for each word of a message. Pointers that overlap could otherwise make endless work.
_READS_PER_WORD = 8
#: Messages of unknown kinds that are echoed. A node sends none, and a peer that does not read must not pile echoes up.
_ECHOES_MAX = 16
_ECHO_MAX_BYTES = 1 << 10
_DISCONNECTED, _UNIMPLEMENTED = 2, 3
#: The reason with which a stopping node aborts a connection. No call that is still unanswered was started.
_GOODBYE = "narad:goodbye"

# Fields that are looked up once take a fifth of the time of pycapnp's attributes.
_CALL, _RETURN, _ABORT = map(rpc.Message.schema.fields.get, ("call", "return", "abort"))
_QUESTION_ID, _PARAMS = map(rpc.Call.schema.fields.get, ("questionId", "params"))
_ANSWER_ID, _NO_FINISH, _RESULTS = map(rpc.Return.schema.fields.get, ("answerId", "noFinishNeeded", "results"))
_CONTENT = rpc.Payload.schema.fields["content"]
_NODE_ID = schema.Node.schema.node.id
#: A Finish that releases its answer's capabilities: the segment table, the `Message`, and the question's id.
_finish = functools.partial(struct.Struct("<IIQQQQ").pack, 0, 4, 1 << 48 | 1 << 32, 4, 1 << 32)


class Failure(Exception):
    """A call has no results. As the reason of a connection's end, it is that of all unanswered calls."""


class Unimplemented(Failure):
    """The node lacks the method."""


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

    __slots__ = ("grants_node", "id", "on_outcome", "outcome", "results_type")

    def __init__(self, number: int, results_type: Any, grants_node: bool) -> None:
        self.id = number
        self.results_type = results_type
        #: The answer has the `Node` for later calls, so it is never finished.
        self.grants_node = grants_node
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
        #: A cancelled question is None until its Return has come, as one does for every question.
        self._questions: dict[int, Question | None] = {}
        self._next_id = _FIRST_ID
        self._node: int | None = None
        #: A call of each method on that `Node`, without id and arguments. To copy it is faster than to build it.
        self._blanks: dict[str, tuple[_Method, Any]] = {}
        self._echoes = 0
        #: Gets the messages that are about none of these questions.
        self.guest: Callable[[memoryview], object] | None = None
        self.ended: Failure | None = None

    def take_unsent(self) -> bytes:
        unsent, self._unsent = self._unsent, []
        return b"".join(unsent)

    def bootstrap(self) -> Question:
        message = rpc.Message.new_message(bootstrap={"questionId": self._next_id})
        return self._ask(message, None, grants_node=True)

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
        return self._ask(message, method.results, grants_node=name == "login")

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

    def _ask(self, message: Any, results_type: Any, *, grants_node: bool) -> Question:
        question = Question(self._next_id, results_type, grants_node)
        if self.ended:
            question.outcome = self.ended
            return question
        self._unsent.append(message.to_bytes())
        self._questions[question.id] = question
        while self._next_id in self._questions or self._next_id == _END_ID:
            self._next_id = _FIRST_ID + 2 if self._next_id == _END_ID else self._next_id + 1  # past bootstrap and login
        return question

    def cancel(self, question: Question) -> None:
        """The node ends the call, and gives back what that has leased."""
        if self._questions.get(question.id) is question:
            self._questions[question.id] = None
            self._unsent.append(_finish(question.id))

    def end(self, reason: Failure) -> None:
        """Fails the unanswered questions, and all later ones."""
        if not self.ended:
            questions, self._questions, self._unsent, self.ended = self._questions, {}, [], reason
            for question in filter(None, questions.values()):
                question._end(reason)

    def receive(self, data: bytes) -> None:
        """Takes any bytes. Those that make no sense end the session."""
        try:
            for whole, segments in self._frames.feed(data):
                if self.ended:
                    return
                self._handle(whole, segments)
        except (ProtocolError, *MALFORMED) as cause:
            self.end(Failure(words(cause)))

    def _handle(self, whole: memoryview, segments: list[memoryview]) -> None:
        message = rpc.Message.from_segments(segments, len(whole) // 8 * _READS_PER_WORD)
        if message._has_by_field(_RETURN):
            answer = message._get_by_field(_RETURN)
            if (number := answer._get_by_field(_ANSWER_ID)) in self._questions:
                return self._answer(number, answer)
            if number >= _FIRST_ID or not self.guest:
                raise ProtocolError("an answer has no question")
        if self.guest:
            self.guest(whole)
        if message._has_by_field(_ABORT):
            failure = _failure(message.abort)
            self.end(failure if isinstance(failure, Goodbye) else Failure(*failure.args))
        elif message._has("unimplemented"):
            raise ProtocolError("the peer takes no calls")
        elif not self.guest:
            self._echo(message, len(whole))

    def _answer(self, number: int, answer: Any) -> None:
        if question := self._questions[number]:
            outcome = self._outcome(question, answer)
            if not question.grants_node and not answer._get_by_field(_NO_FINISH):
                self._unsent.append(_finish(number))
            question._end(outcome)
        del self._questions[number]

    def _outcome(self, question: Question, answer: Any) -> object:
        if not answer._has_by_field(_RESULTS):
            if not answer._has("exception"):
                raise ProtocolError("an answer has neither results nor an exception")
            return _failure(answer.exception)
        payload = answer._get_by_field(_RESULTS)
        if question.grants_node and len(table := payload.capTable) and table[0]._has("senderHosted"):
            self._node, self._blanks = table[0].senderHosted, {}
        if self._node is None:
            raise ProtocolError("the peer offers no interface")
        content = payload._get_by_field(_CONTENT)
        return content if question.results_type is None else content.as_struct(question.results_type)

    def _echo(self, message: Any, size_bytes: int) -> None:
        self._echoes += 1
        if self._echoes > _ECHOES_MAX or size_bytes > _ECHO_MAX_BYTES:
            raise ProtocolError("the peer sends messages of unknown kinds")
        self._unsent.append(rpc.Message.new_message(unimplemented=message).to_bytes())


def _failure(exception: Any) -> Failure:
    kind, reason = exception.type, exception.reason
    if kind == _DISCONNECTED and reason.endswith(_GOODBYE):
        return Goodbye(reason)
    return Unimplemented(reason) if kind == _UNIMPLEMENTED else Failure(reason)


def words(cause: BaseException) -> str:
    """An exception's first line, without C++ files, assertions and stacks."""
    text = cause.description if isinstance(cause, capnp.KjException) else str(cause)
    return re.sub(r"\S+\.(c\+\+|h):\d+: (failed: )?|\bexpected [^;]+; ", "", text.partition("\n")[0][:1_000])
