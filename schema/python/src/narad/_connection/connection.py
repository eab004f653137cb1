"""One connection to a node: its greeting, and single attempts of calls with their deadlines."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, TypeVar

import capnp

from .._errors import LocalCause, NaradError, raise_if_foreign, with_local_cause
from .._protocol.session import MALFORMED, Failure, Goodbye, Question, Silence, Unimplemented, error_text
from .._views import enumerant
from .bridge import RpcBridge
from .known_nodes import Address, KnownNodes, format_address, read_members
from .stream import CLOSED
from .suspects import CONDITIONS, Cause
from .transport import Transport
from .waiting import NO_ANSWER, spawn, switch_to_event_loop, with_timeout

T = TypeVar("T")
#: Makes one call on a `Node`, whose methods take their arguments as pycapnp's do.
Send = Callable[[Any], Question]

#: The message for a method that the node lacks.
#: How often the members are asked for: sooner than a node can join and another be drained.
_MEMBERS_S = 2.0
#: The same after a failure, and at a node before 0.10.0, which asks the leader.
_MEMBERS_SLOW_S = 10.0
#: A node that sends nothing for so long after that question is left even without a stand-in,
#: since a proxy may lead the next connection elsewhere.
_SILENT_S = 5.0
#: A connection that was read so lately is as fresh as one whose end is still on its way.
_FRESH_S = 0.001
#: A call that is open for so long has its node probed, and again after the same time.
PROBE_AFTER_S = 0.2
#: So much of a long poll's wait comes on top.
_QUIET_WAIT_S = 1.0
#: A longer round trip was measured while one of the two ends stood still.
_ROUND_TRIP_MAX_S = 0.5
#: How long an abandoned connection stays open, to give back what its polls bring. After that, its
#: farewell tells the node the same.
_LINGER_S = 10.0
#: The methods that do no harm if they arrive after their repeat: polls, lookups, and those that
#: name a lease.
_REPEATABLE = frozenset(
    {"consume", "ack", "nack", "extend", "postpone", "reject"}
    | {"info", "locate", "members", "moves", "describeTopic", "replay", "listConsumers", "listJobs", "findJobs"}
)
#: The `detail` of a call that no longer waits for a suspect, and is to be repeated elsewhere.
ABANDONED = "abandoned"


class _Abandoned(Failure):
    """The call was cancelled, because its node is suspect."""


class _Node:
    """Has the methods of the schema's `Node`, and the `version` with which the node has greeted."""

    def __init__(self, call: Callable[..., Question]) -> None:
        self._call = call
        self.version = ""

    def __getattr__(self, name: str) -> Callable[..., Question]:
        method = vars(self)[name] = functools.partial(self._call, name)
        return method


class MemberWatch(NamedTuple):
    """What a connection needs to look after its client, also while that is idle."""

    known_nodes: KnownNodes
    #: Surrounds the use of the connection, and ends a loan.
    loop_access: Callable[[], AbstractAsyncContextManager[object]]
    on_silence: Callable[[], object]


class Connection:
    def __init__(self, transport: Transport, address: Address, login: tuple[str, str] | None) -> None:
        self.transport = transport
        self.address = address
        #: These three are from the greeting.
        self.node_id = ""
        self.initial_condition = ""
        self.round_trip_s = 0.0
        #: That of the latest `info`. A node that has none cannot end a poll at a cut either.
        self.members_stamp = 0
        self._stamp_probed_at = -math.inf
        self._listed_stamp: int | None = None
        #: Its line sets these. The second gets what an empty poll has said against the node.
        self.on_late: Callable[[Connection], object] = lambda _: None
        self.on_unhealthy: Callable[[Connection, Cause], object] = lambda _, __: None
        self._session = transport.session
        self._node = _Node(self._call)
        #: For each attempt under way: its deadline, its beginning, the time after which it is
        #: late, and whether its caller lets it be repeated. A named tuple would slow every call.
        self._open: dict[Question, tuple[float, float, float, bool]] = {}
        self._probed_at = -math.inf
        self._is_abandoned = False
        self._lingering: asyncio.TimerHandle | None = None
        #: The attempts share it. It is set anew only when it fires or is too late.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._used = 0.0
        self._retired = False
        self._watching: asyncio.Task[None] | asyncio.TimerHandle | None = None
        self._login = login
        self._bridge: RpcBridge | None = None
        transport.on_close(self._cancel_helpers)

    def close(self) -> None:
        self.transport.close()
        if self._bridge:
            self._bridge.close()

    def _cancel_helpers(self) -> None:
        for helper in self._timer, self._watching, self._lingering:
            if helper:
                helper.cancel()

    def retire(self) -> None:
        """Closes after the calls under way have their answers. Closing at once would leave their outcome unknown."""
        self._retired = True
        if not self._open and not self._lingering:
            self.close()

    def abandon(self) -> bool:
        """Retires, and ends the calls that may be repeated. Returns whether any call was open."""
        if self._is_abandoned or self._session.ended:
            return False
        self._is_abandoned = True

        for question, (_, _, _, may_repeat) in self._open.items():
            if question.outcome is None and question.on_outcome and (may_repeat or question.method in _REPEATABLE):
                self._session.cancel(question)
                question.on_outcome()
        self.transport.flush()

        if not self._session.is_idle():
            self._lingering = self.transport.loop.call_later(_LINGER_S, self._stop_lingering)
        self.retire()
        return bool(self._open)

    def _stop_lingering(self) -> None:
        self._lingering = None
        self.retire()

    def has_open_calls(self) -> bool:
        return bool(self._open)

    def is_usable(self) -> bool:
        return not self._session.ended and not self._retired

    def is_idle(self) -> bool:
        return not self._open and self.transport.can_detach()

    def read_if_idle(self) -> None:
        """Reads an end that came while nobody looked. A call that was sent after it would have an unknown outcome."""
        if not self._open and time.monotonic() - self._used > _FRESH_S:
            self.transport.read()

    def watch_members(self, watch: MemberWatch) -> None:
        """Keeps the roster fresh while this connection lasts, and notices when its node falls silent."""
        # The probes of an idle worker do both already, unless the members have changed.
        is_probed = time.monotonic() - self._stamp_probed_at < _MEMBERS_S
        if is_probed and self.members_stamp == self._listed_stamp:
            self._watching = self.transport.loop.call_later(_MEMBERS_S, self.watch_members, watch)
        else:
            self._watching = spawn(self._watch(watch))

    def note_probed_stamp(self, members_stamp: int) -> None:
        if members_stamp:
            self.members_stamp = members_stamp
            self._stamp_probed_at = time.monotonic()

    async def _watch(self, watch: MemberWatch) -> None:
        is_local = False
        async with watch.loop_access():
            # A failure here must not end the connection under the program's calls.
            with contextlib.suppress(Failure, *MALFORMED):
                if not self.transport.is_detached:  # else a borrower is stuck with it
                    is_local = await self._learn_members(watch)

        if self.is_usable():
            pause_s = _MEMBERS_S if is_local else _MEMBERS_SLOW_S
            self._watching = self.transport.loop.call_later(pause_s, self.watch_members, watch)

    async def _learn_members(self, watch: MemberWatch) -> bool:
        """Whether the node has answered from its own metadata."""
        read_count = self.transport.read_count
        stamp_before = self.members_stamp
        late = self.transport.loop.call_later(PROBE_AFTER_S, self._report_late)
        try:
            answer = await with_timeout(_SILENT_S, self._answer(self._node.members(local=True)))
        except asyncio.TimeoutError:
            self.transport.read()  # it may be the event loop that stood still
            if self.transport.read_count == read_count and self.is_usable():
                watch.on_silence()
            return False
        finally:
            late.cancel()

        watch.known_nodes.update(read_members(answer.members), is_complete=True)
        self._listed_stamp = stamp_before if answer.local else None
        return bool(answer.local)

    async def handshake(self, known_nodes: KnownNodes) -> NaradError | None:
        # In TLS 1.3 a client learns only from its first read that its certificate was refused.
        began = time.monotonic()
        await self._answer(self._session.bootstrap())
        halfway = time.monotonic()
        answer = await self._answer(self._node.info())

        self.round_trip_s = min(halfway - began, time.monotonic() - halfway, _ROUND_TRIP_MAX_S)
        self.node_id = answer.info.id
        self._node.version = answer.info.version
        self.initial_condition = enumerant(answer.condition)
        self.members_stamp = answer.membersStamp
        if known_nodes.try_register(self.address, answer.info.id, answer.info.incarnation, answer.cluster):
            return None

        why = f"node {answer.info.id} answers there, and is no known member of this cluster"
        return NaradError("unavailable", f"{format_address(self.address)}: {why}")

    def ask_for_info(self) -> asyncio.Future[Any]:
        """The result is the answer or a `Failure`. There is no deadline."""
        answer = self.transport.loop.create_future()
        question = self._node.info()
        question.on_outcome = lambda: answer.set_result(question.outcome)
        if question.outcome is not None:
            question.on_outcome()

        self.transport.flush()
        return answer

    async def log_in(self) -> NaradError | None:
        if self._login is None:
            return None
        answer = await self._answer(self._node.login(*self._login))
        return NaradError.read(answer.error) if answer._has("error") else None

    async def raw_node(self, limit_s: float) -> Any:
        """pycapnp's `Node` on this connection, or a `NaradError`."""
        self._bridge = self._bridge or RpcBridge(self.transport, self._login, limit_s)
        try:
            node = await self._bridge.entered()
        except RuntimeError:  # a later call may find the thread free
            self._bridge = None
            raise
        if isinstance(node, NaradError):
            self.retire()
        return node

    async def ask(
        self, send: Send, read: Callable[[Any], T], call_s: float, wait_s: float, may_repeat: bool
    ) -> T | NaradError:
        if self._session.ended:
            return NaradError("unavailable", CLOSED, "try again")
        try:
            question = send(self._node)
        except (capnp.KjException, AttributeError, OverflowError, TypeError, ValueError) as cause:
            raise_if_foreign(cause)
            raise TypeError(f"an argument does not fit: {error_text(cause)}") from None
        if not isinstance(question, Question):  # the released example makes its own answers
            return read(await question)

        now = time.monotonic()
        limit_s = call_s + wait_s
        late_s = PROBE_AFTER_S + min(wait_s, _QUIET_WAIT_S) if wait_s else PROBE_AFTER_S
        self._open[question] = now + limit_s, now, late_s, may_repeat
        if not self.transport.is_detached and (due := now + (late_s if late_s < limit_s else limit_s)) < self._timer_at:
            self._set_timer(due)

        try:
            answer = await self._answer(question)
            result = NaradError.read(answer.error) if _has_error(answer) else read(answer)
            if question.topic is not None:
                # On the event loop no wait, and so no cancellation, comes before the return.
                self._session.confirm(question)
                self.transport.flush()
                if self.transport.is_detached and self.transport.has_unwritten():
                    await switch_to_event_loop()

                if not result and (sickness := CONDITIONS.get(enumerant(answer.condition))):
                    self.on_unhealthy(self, sickness)
            return result
        except (Failure, *MALFORMED) as cause:
            return self._lost(cause)
        finally:
            del self._open[question]
            self._used = time.monotonic()
            if self._retired:
                self.retire()

    def _call(self, name: str, /, *args: object, **named: object) -> Question:
        return self._session.call(name, args, named)

    async def _answer(self, question: Question) -> Any:
        transport = self.transport
        transport.flush()
        try:
            if transport.is_detached:
                transport.wait_inline(question)
                if question.outcome is None or transport.has_unwritten():
                    await switch_to_event_loop()
                    self._check_deadlines()
            if question.outcome is None:
                answered = transport.loop.create_future()
                question.on_outcome = lambda: None if answered.done() else answered.set_result(None)
                await answered
                if question.is_cancelled:
                    raise _Abandoned
        except asyncio.CancelledError:
            self._session.cancel(question)
            transport.flush()
            if self._session.ended:
                transport.close()
            raise
        if isinstance(question.outcome, Failure):
            raise type(question.outcome)(*question.outcome.args)  # calls share the reason of an end
        return question.outcome

    def _set_timer(self, deadline: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = None
        self._timer_at = deadline
        if deadline < math.inf:
            self._timer = self.transport.loop.call_later(deadline - time.monotonic(), self._check_deadlines)

    def _check_deadlines(self) -> None:
        if self.transport.is_detached or not self._open:
            return self._set_timer(math.inf)

        now = time.monotonic()
        deadline = min(deadline for deadline, _, _, _ in self._open.values())
        if deadline <= now:
            # The event loop may have been blocked, so the calls first get the answers that have come.
            self.transport.read()
            self.transport.loop.call_soon(self._expire, deadline)
            return

        if self._next_probe_at() <= now:
            self._report_late()
        self._set_timer(min(deadline, self._next_probe_at()))

    def _next_probe_at(self) -> float:
        unanswered = (times for question, times in self._open.items() if question.outcome is None)
        return min((max(began, self._probed_at) + late_s for _, began, late_s, _ in unanswered), default=math.inf)

    def _report_late(self) -> None:
        self._probed_at = time.monotonic()
        if not self._is_abandoned and not self._session.is_idle():
            self.on_late(self)

    def _expire(self, deadline: float) -> None:
        if not self.transport.is_detached and any(times[0] == deadline for times in self._open.values()):
            self.transport.close(NO_ANSWER, Silence)
        else:
            self._check_deadlines()

    def _lost(self, cause: Exception) -> NaradError:
        if isinstance(cause, _Abandoned):
            return NaradError("unknownOutcome", f"node {self.node_id}: {NO_ANSWER}", "try again", detail=ABANDONED)
        if isinstance(cause, Unimplemented):
            error = NaradError("unsupported", "the node is too old for this call", "upgrade it")
            return with_local_cause(error, LocalCause.TOO_OLD)
        if isinstance(cause, Goodbye):
            self.retire()
            return NaradError("shuttingDown", "this node is shutting down", "use another node")
        self.transport.close(CLOSED)
        self.close()
        message = f"the answer of a node was lost: {error_text(cause) or CLOSED}"
        error = NaradError("unknownOutcome", message, "look at the state before you try again")
        return with_local_cause(error, LocalCause.SILENT) if isinstance(cause, Silence) else error


def _has_error(answer: Any) -> bool:
    try:
        return bool(answer._has("error"))
    except (capnp.KjException, AttributeError):  # `info` has no such field
        return False
