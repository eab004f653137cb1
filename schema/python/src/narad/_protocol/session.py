"""The RPC state of one connection: the messages that make calls, and those that answer them.

In Cap'n Proto's terms, a call is a *question*, its answer is a *Return*, and a *Finish* tells the
node that the client is done with it. pycapnp serves only as the codec.

The answer of a consume carries a *receipt*. Until the client releases that, the node gives the
records back if the connection ends. Releasing it *confirms* the answer. That is done when the
caller takes the answer, and never with a later call, since a disconnect in between would give back
a job that is running. Records that no caller takes are given back *unread*, so that their delivery
does not count.

The *bridge* is pycapnp's own RPC client, which shares the connection after `Client.connected`.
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
#: The ids of our questions cycle through this range. Those below are the bridge's, and some peers
#: reserve those above.
_FIRST_ID = 1 << 30
_END_ID = 1 << 31
#: How many words may be read for each word of a message. Overlapping pointers could otherwise cause
#: endless work.
_READS_PER_WORD = 8
#: How many messages of unknown kinds are echoed. A node sends none, and echoes must not pile up for
#: a peer that does not read.
_ECHOES_MAX = 16
_ECHO_MAX_BYTES = 1 << 10
#: Two values of `Exception.type` in rpc.capnp.
_DISCONNECTED = 2
_UNIMPLEMENTED = 3
#: The reason with which a stopping node aborts a connection. It has not started any call that is
#: still unanswered.
_GOODBYE = "narad:goodbye"
#: The reason with which a closing client says that it has read none of the answers that it has not
#: confirmed.
_UNREAD = "narad:unread"
#: The answers of these methods carry the `Node` for later calls, so they are never finished.
_GRANTS_NODE = frozenset({"bootstrap", "login"})

# Fields that are looked up once take a fifth of the time of pycapnp's attributes.
_CALL, _RETURN, _ABORT = map(rpc.Message.schema.fields.get, ("call", "return", "abort"))
_QUESTION_ID, _PARAMS = map(rpc.Call.schema.fields.get, ("questionId", "params"))
_ANSWER_ID, _NO_FINISH, _RESULTS = map(rpc.Return.schema.fields.get, ("answerId", "noFinishNeeded", "results"))
_CONTENT = rpc.Payload.schema.fields["content"]
_NODE_ID = schema.Node.schema.node.id
#: Packs a message whose content is one word. It takes the segment table (no more segments, 4
#: words), the pointer to the `Message` (1 data word, 1 pointer), the kind of message, the pointer
#: to the content (1 data word), and that word.
_short_message = struct.Struct("<IIQQQQ").pack
#: Two kinds of `Message`.
_FINISH = 4
_RELEASE = 6


def _finish_message(number: int, *, releases: bool = True) -> bytes:
    """Returns a Finish for the question `number`. With `releases`, it also releases any receipt."""
    keeps_flag = 0 if releases else 1 << 32  # `releaseResultCaps`, which is stored inverted
    return _short_message(0, 4, 1 << 48 | 1 << 32, _FINISH, 1 << 32, keeps_flag | number)


def _release_message(export: int) -> bytes:
    """Returns a Release of one reference to the node's capability `export`."""
    return _short_message(0, 4, 1 << 48 | 1 << 32, _RELEASE, 1 << 32, 1 << 32 | export)


class Failure(Exception):
    """Why a call has no results. When a connection ends, all unanswered calls share one."""


class Unimplemented(Failure):
    """The node lacks the method."""


class Goodbye(Failure):
    """The node stops, and has not started the call."""


class _Method(NamedTuple):
    """A method of `Node`: its ordinal, and the types of its parameters and results."""

    number: int
    params: Any
    results: Any


@functools.cache
def _look_up_method(name: str) -> _Method:
    """Finds a method of `Node` in the schema."""
    node = schema.Node.schema
    return _Method(node.method_names.index(name), node.methods[name].param_type, node.methods[name].result_type)


class Question:
    """A call that was sent.

    `outcome` is None until it is set to the results or a `Failure`. Then `on_outcome` is called.
    It is not called for the answer to a cancelled question.
    """

    __slots__ = ("consume_topic", "id", "is_cancelled", "method", "on_outcome", "outcome", "payload", "results_type")

    def __init__(self, number: int, results_type: Any, method: str) -> None:
        self.id = number
        self.results_type = results_type
        self.method = method
        #: The topic of a consume, whose answer has to be confirmed or cancelled. It is None for
        #: other calls.
        self.consume_topic: object = None
        self.is_cancelled = False
        #: The `Payload` around the results, which holds a consume's receipt. None without results.
        self.payload: Any = None
        self.outcome: Any = None
        self.on_outcome: Callable[[], object] | None = None

    def _end(self, outcome: object) -> None:
        """Sets the outcome, and tells whoever waits for it."""
        self.outcome = outcome
        if self.on_outcome:
            self.on_outcome()


class Session:
    """Turns calls into bytes to send, and received bytes into the outcomes of calls.

    Its owner has to write `take_unsent()` to the socket after each method. The first question must
    be `bootstrap`.
    """

    def __init__(self) -> None:
        self._frames = Frames()
        self._unsent: list[bytes] = []
        #: The questions without a Return. One comes for every question, even for a cancelled one.
        self._questions: dict[int, Question] = {}
        #: The ids that are answered and still in use: those that grant the `Node`, and consumes
        #: that no caller has taken.
        self._granting: set[int] = set()
        self._unconfirmed: set[int] = set()
        #: How many nacks of unread records have no answer yet.
        self._giving_back = 0
        self._next_id = _FIRST_ID
        #: The method of the latest call, for `farewell`.
        self._latest_method = ""
        #: The number by which calls name the `Node`. The bootstrap sets it, and a login changes it.
        self._node: int | None = None
        #: A call of each method on the current `Node`, without id and arguments. Copying it is
        #: faster than building it.
        self._templates: dict[str, tuple[_Method, Any]] = {}
        self._echoes = 0
        #: If set, it gets the messages that concern none of this session's questions.
        self.forward_to_bridge: Callable[[memoryview], object] | None = None
        #: Why the session has ended, or None while it lasts.
        self.ended: Failure | None = None

    def take_unsent(self) -> bytes:
        """Removes and returns the bytes that are waiting to be sent."""
        unsent = self._unsent
        self._unsent = []
        return b"".join(unsent)

    def bootstrap(self) -> Question:
        """Asks for the node's `Node` interface, on which all later calls are made."""
        message = rpc.Message.new_message(bootstrap={"questionId": self._next_id})
        return self._send_question(message, results_type=None, method="bootstrap")

    def call(self, name: str, args: Sequence[object], named: Mapping[str, object]) -> Question:
        """Calls a method of `Node`. If pycapnp refuses an argument, nothing is sent."""
        method, template = self._templates.get(name) or self._make_template(name)
        message = template.copy()
        call = message._get_by_field(_CALL)
        call._set_by_field(_QUESTION_ID, self._next_id)

        content = call._get_by_field(_PARAMS)._get_by_field(_CONTENT)
        set_param = content.as_struct(method.params)._set
        if args:
            for field, value in zip(method.params.fieldnames, args):
                set_param(field, value)
        for field, value in named.items():
            set_param(field, value)

        self._latest_method = name
        question = self._send_question(message, method.results, name)
        if name == "consume":
            question.consume_topic = named.get("topic", "")
        return question

    def _make_template(self, name: str) -> tuple[_Method, Any]:
        """Builds and caches the message that calls of the method `name` are copied from."""
        method = _look_up_method(name)
        call = {
            "interfaceId": _NODE_ID,
            "methodId": method.number,
            "target": {"importedCap": self._node or 0},  # None until the bootstrap is answered
            "params": {},
        }
        self._templates[name] = method, rpc.Message.new_message(call=call)
        return self._templates[name]

    def _send_question(self, message: Any, results_type: Any, method: str) -> Question:
        """Queues a message that has the next id, and returns its question.

        If the session has ended, the question has failed already.
        """
        question = Question(self._next_id, results_type, method)
        if self.ended:
            question.outcome = self.ended
            return question

        self._unsent.append(message.to_bytes())
        self._questions[question.id] = question

        # This finds the next id that is not in use.
        while self._next_id in self._questions or self._next_id in self._granting or self._next_id in self._unconfirmed:
            self._next_id = _FIRST_ID + (self._next_id + 1) % (_END_ID - _FIRST_ID)
        return question

    def is_idle(self) -> bool:
        """Returns whether no answer is still to come.

        That includes cancelled calls, since the answer of a consume may have records to give back.
        """
        return not self._questions

    def confirm(self, question: Question) -> None:
        """Releases a consume's receipt, so that its records stay leased if the connection ends."""
        if question.id in self._unconfirmed:
            self._unconfirmed.remove(question.id)
            self._unsent.append(_finish_message(question.id))

    def cancel(self, question: Question) -> None:
        """Tells the node to end the call, without calling `on_outcome`.

        What a consume has leased is given back, even if its answer is on the way or has arrived.
        Any other call that is answered already is left alone.
        """
        is_answered = question.outcome is not None
        if self.ended or question.is_cancelled or (is_answered and question.consume_topic is None):
            return
        question.is_cancelled = True

        # The Finish of a consume keeps the receipt. The node cannot see that a Finish has crossed
        # its answer, and would take a release for a confirmation.
        if not is_answered or question.id in self._unconfirmed:
            self._unconfirmed.discard(question.id)
            self._unsent.append(_finish_message(question.id, releases=question.consume_topic is None))

        if question.payload is not None:
            self._give_back(question)

    def _give_back(self, question: Question) -> None:
        """Nacks the records of a cancelled consume as unread, and then releases its receipt.

        The receipt goes last, since until then the node gives the records back if the connection
        ends.
        """
        try:
            leases = [delivery.lease.to_dict() for delivery in question.outcome.records]
            capabilities = question.payload.capTable  # the receipt is the only one
            releases = [_release_message(entry.senderHosted) for entry in capabilities if entry._has("senderHosted")]
        except MALFORMED as cause:
            self.end(Failure(error_text(cause)))
            return

        def release() -> None:
            self._giving_back -= 1
            if not self.ended:
                self._unsent += releases

        self._giving_back += 1
        if leases:
            nack = self.call("nack", (), {"topic": question.consume_topic, "leases": leases, "unread": True})
            nack.on_outcome = release
        else:
            release()

    def farewell(self) -> bytes:
        """Returns the message with which a closing client disowns unread records, or b"".

        It is needed if records may be leased to the client that no caller has. A consume counts
        until the next call, since a signal's exception may have cut it off anywhere.
        """
        if self.ended:
            return b""

        has_open_consume = any(question.consume_topic is not None for question in self._questions.values())
        if has_open_consume or self._giving_back or self._unconfirmed or self._latest_method == "consume":
            abort = rpc.Message.new_message(abort={"reason": _UNREAD})
            return bytes(abort.to_bytes())
        return b""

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
        """Handles received bytes. Any that make no sense end the session."""
        try:
            for frame, segments in self._frames.feed(data):
                if self.ended:
                    return
                self._handle_message(frame, segments)
        except (ProtocolError, *MALFORMED) as cause:
            self.end(Failure(error_text(cause)))

    def _handle_message(self, frame: memoryview, segments: list[memoryview]) -> None:
        """Handles one received message.

        All but the answers to our questions go to the bridge, if there is one. An abort or an
        `unimplemented` ends the session either way.
        """
        traversal_limit_words = len(frame) // 8 * _READS_PER_WORD
        message = rpc.Message.from_segments(segments, traversal_limit_words)

        if message._has_by_field(_RETURN):
            answer = message._get_by_field(_RETURN)
            number = answer._get_by_field(_ANSWER_ID)
            if number in self._questions:
                self._handle_return(number, answer)
                return
            if number >= _FIRST_ID or not self.forward_to_bridge:
                raise ProtocolError("an answer has no question")

        if self.forward_to_bridge:
            self.forward_to_bridge(frame)

        if message._has_by_field(_ABORT):
            failure = _read_failure(message.abort)
            if not isinstance(failure, Goodbye):
                failure = Failure(*failure.args)  # not `Unimplemented`, which is about one method
            self.end(failure)
        elif message._has("unimplemented"):
            raise ProtocolError("the peer takes no calls")
        elif not self.forward_to_bridge:
            self._echo(message, len(frame))

    def _handle_return(self, number: int, answer: Any) -> None:
        """Handles the answer to one of our questions.

        A cancelled question has had its Finish, and a cancelled consume's records are given back.
        The question is removed last, so that it fails with the session if its answer is malformed.
        """
        question = self._questions[number]
        if not question.is_cancelled:
            outcome = self._read_outcome(question, answer)
            self._finish_answered(question, answer)
            question._end(outcome)
        elif question.consume_topic is not None and answer._has_by_field(_RESULTS):
            question.outcome = self._read_outcome(question, answer)
            self._give_back(question)
        self._questions.pop(number, None)  # it is gone if `_give_back` has ended the session

    def _finish_answered(self, question: Question, answer: Any) -> None:
        """Queues the Finish for an answered question, unless it is not needed or has to wait.

        That of a consume with results waits until its caller confirms or cancels it. A bootstrap or
        a login gets none, since that would release the `Node` which it has granted.
        """
        if question.method in _GRANTS_NODE:
            self._granting.add(question.id)
        elif answer._get_by_field(_NO_FINISH):
            pass
        elif question.consume_topic is not None and question.payload is not None:
            self._unconfirmed.add(question.id)
        else:
            self._unsent.append(_finish_message(question.id))

    def _read_outcome(self, question: Question, answer: Any) -> object:
        """Returns the results of a Return, or its `Failure`.

        It also sets `question.payload`, and has later calls use the `Node` that a bootstrap or a
        login has granted.
        """
        if not answer._has_by_field(_RESULTS):
            if not answer._has("exception"):
                raise ProtocolError("an answer has neither results nor an exception")
            return _read_failure(answer.exception)

        payload = answer._get_by_field(_RESULTS)
        if question.method in _GRANTS_NODE:
            capabilities = payload.capTable
            if len(capabilities) > 0 and capabilities[0]._has("senderHosted"):
                self._node = capabilities[0].senderHosted
                self._templates = {}
        if self._node is None:
            raise ProtocolError("the peer offers no interface")

        results = payload._get_by_field(_CONTENT)
        if question.results_type is not None:  # a bootstrap's results are no struct
            results = results.as_struct(question.results_type)
        question.payload = payload
        return results

    def _echo(self, message: Any, size_bytes: int) -> None:
        """Answers a message of an unknown kind with `unimplemented`, as the protocol asks.

        Too many or too large ones end the session, since echoes pile up if the peer does not read.
        """
        self._echoes += 1
        if self._echoes > _ECHOES_MAX or size_bytes > _ECHO_MAX_BYTES:
            raise ProtocolError("the peer sends messages of unknown kinds")
        self._unsent.append(rpc.Message.new_message(unimplemented=message).to_bytes())


def _read_failure(exception: Any) -> Failure:
    """Converts an exception of the RPC protocol to the matching `Failure`."""
    kind = exception.type
    reason = exception.reason
    if kind == _DISCONNECTED and reason.endswith(_GOODBYE):
        return Goodbye(reason)
    if kind == _UNIMPLEMENTED:
        return Unimplemented(reason)
    return Failure(reason)


def error_text(cause: BaseException) -> str:
    """Returns the first line of an exception's text, without C++ files, assertions and stacks."""
    text = cause.description if isinstance(cause, capnp.KjException) else str(cause)
    first_line = text.partition("\n")[0][:1_000]
    return re.sub(r"\S+\.(c\+\+|h):\d+: (failed: )?|\bexpected [^;]+; ", "", first_line)
