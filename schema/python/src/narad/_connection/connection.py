"""One connection to a node: its handshake, and single attempts of calls with their deadlines.

A `Question` is Cap'n Proto's term for a call that was sent and awaits its answer. A call is
*late* when it has been open so long that its node is probed, and *overdue* after its deadline.

A *retired* connection takes no new calls, and closes after the open ones. If its node is a
*suspect*, which the client avoids as silent or unhealthy, it can also be *abandoned*: the calls
that can be repeated at another node then stop waiting for their answers.

A *detached* transport is off the event loop, so that a blocking caller can run its call *inline*,
on its own thread. The event loop's timers and tasks must then leave the transport alone.
"""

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

from .._errors import NaradError, raise_if_foreign
from .._protocol.session import MALFORMED, Failure, Goodbye, Question, Unimplemented, error_text
from .._views import enumerant
from .bridge import RpcBridge
from .known_nodes import Address, KnownNodes, format_address, read_members
from .releases import too_old_error
from .stream import CLOSED
from .suspects import CONDITIONS, Cause
from .transport import Transport
from .waiting import NO_ANSWER, spawn, switch_to_event_loop, with_timeout

T = TypeVar("T")
#: A function that makes one call on a `Node`. The methods of that take their arguments as pycapnp's
#: do.
Send = Callable[[Any], Question]
#: An attempt under way: its deadline, when it began, after how many seconds it is late, and whether
#: its caller allows a repeat. A named tuple would slow every call down.
_OpenCall = tuple[float, float, float, bool]

#: How often the members are listed. It is less than the time in which one node can join and another
#: be drained.
_MEMBERS_S = 2.0
#: The interval after a failed listing.
_MEMBERS_SLOW_S = 10.0
#: A node that sends nothing for this long after it was asked for the members is left, even if no
#: other node is known. A proxy may lead the next connection elsewhere.
_SILENT_S = 5.0
#: A connection that was used within this time is not checked for a close. The risk is no greater
#: than that of a close which is still on its way.
_FRESH_S = 0.001
#: When a call has been open for this long, its node is probed, and again after each such interval.
PROBE_AFTER_S = 0.2
#: A long poll's wait is added to `PROBE_AFTER_S`, up to this much.
_QUIET_WAIT_S = 1.0
#: The bound for a measured round trip. A longer one means that one of the two ends was stalled.
_ROUND_TRIP_MAX_S = 0.5
#: How long a retired connection stays open for the answers that nobody waits for. If abandoned
#: polls are still open after that, its farewell message has the node take their records back.
_LINGER_S = 10.0
#: The methods that do no harm if the original call arrives after its repeat: polls, lookups, and
#: calls that name a lease.
_REPEATABLE = frozenset(
    {"consume", "ack", "nack", "extend", "postpone", "reject"}
    | {"info", "locate", "members", "moves", "describeTopic", "replay", "listConsumers", "listJobs", "findJobs"}
)
#: The error `detail` of a call that has stopped waiting for a suspect, and should be repeated at
#: another node.
ABANDONED = "abandoned"


class _Abandoned(Failure):
    """The call was cancelled, because its node is suspect."""


class _Node:
    """A proxy with the methods of the schema's `Node`, and the `version` from the handshake."""

    def __init__(self, call: Callable[..., Question]) -> None:
        self._call = call
        self.version = ""

    def __getattr__(self, name: str) -> Callable[..., Question]:
        """Returns a function that calls the node's method `name`, and caches it as an attribute."""
        method = vars(self)[name] = functools.partial(self._call, name)
        return method


class MemberWatch(NamedTuple):
    """What a connection needs to keep the known nodes up to date, even while its client is idle."""

    known_nodes: KnownNodes
    #: Returns a context in which the connection is attached to the event loop.
    loop_access: Callable[[], AbstractAsyncContextManager[object]]
    on_silence: Callable[[], object]


class Connection:
    """Makes calls at one node, and enforces their deadlines. It never reconnects."""

    def __init__(self, transport: Transport, address: Address, login: tuple[str, str] | None) -> None:
        self.transport = transport
        self.address = address
        #: The node's id. It and the next two attributes come from the handshake.
        self.node_id = ""
        self.initial_condition = ""
        self.round_trip_s = 0.0
        #: A number from the latest `info` that changes with the members.
        self.members_stamp = 0
        #: When a probe last brought that stamp.
        self._stamp_probed_at = -math.inf
        #: The stamp at the latest listing of the members. None before the first.
        self._listed_stamp: int | None = None
        #: The channel sets both callbacks. `on_late` is called when a call takes long, and
        #: `on_unhealthy` when an empty poll reports that the node is unhealthy.
        self.on_late: Callable[[Connection], object] = lambda _: None
        self.on_unhealthy: Callable[[Connection, Cause], object] = lambda _, __: None
        self._session = transport.session
        self._node = _Node(self._call)
        self._open_calls: dict[Question, _OpenCall] = {}
        #: When a call was last reported as late.
        self._probed_at = -math.inf
        self._is_abandoned = False
        self._has_confirmed_poll = False
        #: Set while a retired connection stays open for the answers that nobody waits for.
        self._linger_timer: asyncio.TimerHandle | None = None
        #: One timer serves all attempts. It is set again only when it has fired, or would fire too
        #: late.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._last_used_at = 0.0
        self._is_retired = False
        #: The running listing of the members, or the timer for the next one.
        self._member_watch: asyncio.Task[None] | asyncio.TimerHandle | None = None
        self._login = login
        self._bridge: RpcBridge | None = None
        transport.on_close(self._cancel_timers)

    def close(self) -> None:
        """Closes the connection at once. Calls that are still open fail."""
        self.transport.close()
        if self._bridge:
            self._bridge.close()

    def _cancel_timers(self) -> None:
        """Cancels the connection's timers, and its watch of the members."""
        for helper in self._timer, self._member_watch, self._linger_timer:
            if helper:
                helper.cancel()

    def retire(self) -> None:
        """Takes no more calls, and closes the connection once the open ones are answered.

        Closing at once would leave their outcome unknown.

        A consumer's connection also lingers while other answers are due, such as a probe's. An
        answer that reaches a closed socket resets the connection, which can discard the last
        confirmation on its way. The node would then deliver a running job again.
        """
        self._is_retired = True
        if self._open_calls or self._linger_timer:
            return

        may_lose_confirmation = self._has_confirmed_poll and not self._session.is_idle()
        if may_lose_confirmation and not self.transport.is_detached:
            self._linger()
        else:
            self.close()

    def abandon(self) -> bool:
        """Retires the connection, and stops waiting for the calls that can be repeated elsewhere.

        Returns whether any call was open, or False if the connection was abandoned or ended before.
        """
        if self._is_abandoned or self._session.ended:
            return False
        self._is_abandoned = True

        for question, (_deadline, _began_at, _late_s, may_repeat) in self._open_calls.items():
            is_awaited = question.outcome is None
            can_repeat = may_repeat or question.method in _REPEATABLE
            if is_awaited and can_repeat and question.on_outcome:
                self._session.cancel(question)
                question.on_outcome()
        self.transport.flush()

        # The connection stays open for late answers, since a poll's records must be given back.
        if not self._session.is_idle():
            self._linger()
        self.retire()
        return bool(self._open_calls)

    def _linger(self) -> None:
        """Keeps the connection open for `_LINGER_S` from now."""
        if self._linger_timer:
            self._linger_timer.cancel()
        self._linger_timer = self.transport.loop.call_later(_LINGER_S, self._stop_lingering)

    def _stop_lingering(self) -> None:
        """Closes the connection, unless its last open call will, or the dial that replaces it."""
        self._linger_timer = None
        if not self._open_calls and not self.transport.is_detached:
            self.close()

    def has_open_calls(self) -> bool:
        return bool(self._open_calls)

    def is_usable(self) -> bool:
        """Returns whether the connection takes new calls."""
        return not self._session.ended and not self._is_retired

    def is_idle(self) -> bool:
        """Returns whether no call is open, so that the connection can be detached."""
        return not self._open_calls and self.transport.can_detach()

    def read_if_idle(self) -> None:
        """Reads from a connection that has been idle, to see if the node has closed it.

        A call that was sent after such a close would have an unknown outcome.
        """
        if not self._open_calls and time.monotonic() - self._last_used_at > _FRESH_S:
            self.transport.read()

    def watch_members(self, watch: MemberWatch) -> None:
        """Lists the members periodically, until the connection is retired or ends.

        That keeps the known nodes up to date, and shows when the node falls silent. A listing is
        skipped if a recent probe has shown both that the node answers and that the members are the
        same. That is usual for an idle worker, whose long polls count as late.
        """
        was_probed_lately = time.monotonic() - self._stamp_probed_at < _MEMBERS_S
        if was_probed_lately and self.members_stamp == self._listed_stamp:
            self._member_watch = self.transport.loop.call_later(_MEMBERS_S, self.watch_members, watch)
        else:
            self._member_watch = spawn(self._run_member_watch(watch))

    def note_probed_stamp(self, members_stamp: int) -> None:
        """Stores the members' stamp from a probe's answer."""
        self.members_stamp = members_stamp
        self._stamp_probed_at = time.monotonic()

    async def _run_member_watch(self, watch: MemberWatch) -> None:
        """Lists the members once, and schedules the next listing if the connection is still usable."""
        has_listed = False
        async with watch.loop_access():
            # A failure here must not end the connection under the program's calls.
            with contextlib.suppress(Failure, *MALFORMED):
                # Despite `loop_access`, an inline call that is stuck may still have the transport.
                if not self.transport.is_detached:
                    has_listed = await self._learn_members(watch)

        if self.is_usable():
            pause_s = _MEMBERS_S if has_listed else _MEMBERS_SLOW_S
            self._member_watch = self.transport.loop.call_later(pause_s, self.watch_members, watch)

    async def _learn_members(self, watch: MemberWatch) -> bool:
        """Asks the node for the members, and updates the known nodes.

        Returns whether the node has listed them. If it has sent no bytes at all in time,
        `watch.on_silence` is called. A failed call raises `Failure`.
        """
        read_count_before = self.transport.read_count
        stamp_before = self.members_stamp  # a later stamp may be newer than the answer's list
        late_timer = self.transport.loop.call_later(PROBE_AFTER_S, self._report_late)
        try:
            answer = await with_timeout(_SILENT_S, self._await_answer(self._node.members(local=True)))
        except asyncio.TimeoutError:
            self.transport.read()  # the event loop may have stalled, and not the node
            if self.transport.read_count == read_count_before and self.is_usable():
                watch.on_silence()
            return False
        finally:
            late_timer.cancel()

        if _has_error(answer):
            return False

        watch.known_nodes.update(read_members(answer.members), is_complete=True)
        self._listed_stamp = stamp_before
        return True

    async def handshake(self, known_nodes: KnownNodes) -> NaradError | None:
        """Asks the node who it is, and measures the round trip.

        Returns an error if the node's release is too old, or if `known_nodes` refuses the node as
        no member of this client's cluster. A failed call raises `Failure`. So does a refused client
        certificate, which in TLS 1.3 shows only at the first read.
        """
        began_at = time.monotonic()
        await self._await_answer(self._session.bootstrap())
        halfway_at = time.monotonic()
        answer = await self._await_answer(self._node.info())
        ended_at = time.monotonic()

        too_old = too_old_error(answer.info.id or format_address(self.address), answer.info.version)
        if too_old:
            return too_old

        self.round_trip_s = min(halfway_at - began_at, ended_at - halfway_at, _ROUND_TRIP_MAX_S)
        self.node_id = answer.info.id
        self._node.version = answer.info.version
        self.initial_condition = enumerant(answer.condition)
        self.members_stamp = answer.membersStamp

        if known_nodes.try_register(self.address, answer.info.id, answer.info.incarnation, answer.cluster):
            return None

        reason = f"node {answer.info.id} answers there, and is no known member of this cluster"
        return NaradError("unavailable", f"{format_address(self.address)}: {reason}")

    def ask_for_info(self) -> asyncio.Future[Any]:
        """Calls `info` without a deadline, and returns a future for the answer or `Failure`."""
        answer = self.transport.loop.create_future()
        question = self._node.info()
        question.on_outcome = lambda: answer.set_result(question.outcome)
        if question.outcome is not None:  # the session has ended, so the call has failed already
            question.on_outcome()

        self.transport.flush()
        return answer

    async def log_in(self) -> NaradError | None:
        """Logs in if the client has a secret. Returns the node's refusal, or None."""
        if self._login is None:
            return None

        answer = await self._await_answer(self._node.login(*self._login))
        if answer._has("error"):
            return NaradError.read(answer.error)
        return None

    async def raw_node(self, limit_s: float) -> Any:
        """Returns pycapnp's own `Node` on this connection, or a `NaradError`."""
        if self._bridge is None:
            self._bridge = RpcBridge(self.transport, self._login, limit_s)

        try:
            node = await self._bridge.wait_for_node()
        except RuntimeError:
            # Another event loop of this thread is using pycapnp. A later call may find it free.
            self._bridge = None
            raise

        if isinstance(node, NaradError):
            self.retire()  # the bridge keeps its error, so the next try needs a new connection
        return node

    async def ask(
        self, send: Send, read: Callable[[Any], T], call_s: float, wait_s: float, may_repeat: bool
    ) -> T | NaradError:
        """Makes one attempt of a call, and returns what `read` makes of the answer, or the error.

        The attempt may take `call_s`, plus the `wait_s` of a long poll. If it takes longer, the
        whole connection is closed. With `may_repeat`, `abandon` ends it whatever its method.
        """
        if self._session.ended:
            return NaradError("unavailable", CLOSED, "try again")

        try:
            question = send(self._node)
        except (capnp.KjException, AttributeError, OverflowError, TypeError, ValueError) as cause:
            raise_if_foreign(cause)
            raise TypeError(f"an argument does not fit: {error_text(cause)}") from None
        # The `send` of schema/examples/python returns an awaitable with a made-up answer.
        if not isinstance(question, Question):
            return read(await question)

        now = time.monotonic()
        limit_s = call_s + wait_s
        late_s = PROBE_AFTER_S
        if wait_s:
            late_s += min(wait_s, _QUIET_WAIT_S)
        self._open_calls[question] = now + limit_s, now, late_s, may_repeat

        # An inline call gets its timer in `_await_answer`, if it moves to the event loop.
        if not self.transport.is_detached:
            check_in_s = late_s if late_s < limit_s else limit_s
            if now + check_in_s < self._timer_at:
                self._set_timer(now + check_in_s)

        try:
            answer = await self._await_answer(question)
            result = NaradError.read(answer.error) if _has_error(answer) else read(answer)

            is_poll = question.consume_topic is not None
            if is_poll:
                # The confirmation tells the node that the caller has the records. On the event loop
                # nothing is awaited from here on, so no cancellation can come before the return.
                self._session.confirm(question)
                self._has_confirmed_poll = True
                self.transport.flush()
                if self.transport.is_detached and self.transport.has_unwritten():
                    await switch_to_event_loop()  # only the event loop can send the rest

                if not result:
                    self._report_condition(answer)
            return result
        except (Failure, *MALFORMED) as cause:
            return self._handle_failure(cause)
        finally:
            del self._open_calls[question]
            self._last_used_at = time.monotonic()
            if self._is_retired:
                self.retire()  # this closes the connection after its last call

    def _report_condition(self, answer: Any) -> None:
        """Tells the channel if the answer to an empty poll says that the node is unhealthy."""
        cause = CONDITIONS.get(enumerant(answer.condition))
        if cause:
            self.on_unhealthy(self, cause)

    def _call(self, name: str, /, *args: object, **named: object) -> Question:
        """Queues a call of the node's method `name` in the session."""
        return self._session.call(name, args, named)

    async def _await_answer(self, question: Question) -> Any:
        """Sends what is queued, and returns the answer to `question` or raises a `Failure`.

        An inline call first waits on its own thread, and moves to the event loop if that takes
        long. If the caller is cancelled, the node is told to end the call.
        """
        transport = self.transport
        transport.flush()

        try:
            if transport.is_detached:
                transport.wait_inline(question)
                if question.outcome is None or transport.has_unwritten():
                    await switch_to_event_loop()
                    self._check_deadlines()  # this sets the timer, which an inline call cannot

            if question.outcome is None:
                answered = transport.loop.create_future()
                question.on_outcome = functools.partial(_wake, answered)
                await answered
                if question.is_cancelled:  # by `abandon`
                    raise _Abandoned
        except asyncio.CancelledError:
            self._session.cancel(question)
            transport.flush()
            if self._session.ended:  # `cancel` ends it if a poll's answer is malformed
                transport.close()
            raise

        outcome = question.outcome
        if isinstance(outcome, Failure):
            # All calls of an ended connection share one exception, so each raises a copy.
            raise type(outcome)(*outcome.args)
        return outcome

    def _set_timer(self, deadline: float) -> None:
        """Has `_check_deadlines` called at `deadline`, in place of the time that was set before.

        Infinity turns the timer off.
        """
        if self._timer:
            self._timer.cancel()
        self._timer = None
        self._timer_at = deadline
        if deadline < math.inf:
            self._timer = self.transport.loop.call_later(deadline - time.monotonic(), self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Deals with the calls that are overdue or late, and sets the timer for the next check."""
        if self.transport.is_detached or not self._open_calls:
            self._set_timer(math.inf)
            return

        now = time.monotonic()
        first_deadline = min(self._deadlines())
        if first_deadline <= now:
            # The event loop may have been blocked, so the calls first get the answers that have
            # come.
            self.transport.read()
            self.transport.loop.call_soon(self._close_if_overdue, first_deadline)
            return

        if self._next_probe_at() <= now:
            self._report_late()
        self._set_timer(min(first_deadline, self._next_probe_at()))

    def _deadlines(self) -> list[float]:
        """Returns the deadlines of the open calls."""
        return [deadline for deadline, _began_at, _late_s, _may_repeat in self._open_calls.values()]

    def _next_probe_at(self) -> float:
        """Returns when the next unanswered call becomes late, or infinity if there is none.

        A call's time counts from its start or from the last probe, whichever is later.
        """
        next_probe_at = math.inf
        for question, (_deadline, began_at, late_s, _may_repeat) in self._open_calls.items():
            if question.outcome is None:
                late_at = max(began_at, self._probed_at) + late_s
                next_probe_at = min(next_probe_at, late_at)
        return next_probe_at

    def _report_late(self) -> None:
        """Tells the channel that an answer is late, so that it probes the node."""
        self._probed_at = time.monotonic()
        if not self._is_abandoned and not self._session.is_idle():
            self.on_late(self)

    def _close_if_overdue(self, deadline: float) -> None:
        """Closes the connection if the call with this deadline is still open.

        It runs one turn of the event loop after the last read of `_check_deadlines`, so that the
        calls which that read has answered can finish first. If the overdue call was among them, a
        blocking caller may have the transport by now. Unless it closes the connection, it has to
        check the deadlines again, since no timer is set.
        """
        if not self.transport.is_detached and deadline in self._deadlines():
            self.transport.close(NO_ANSWER)
        else:
            self._check_deadlines()

    def _handle_failure(self, cause: Exception) -> NaradError:
        """Returns the error for a call that has brought no readable results.

        It also closes the connection, unless the call was abandoned, the node lacks the method, or
        the node has said goodbye because it stops.
        """
        if isinstance(cause, _Abandoned):
            return NaradError("unknownOutcome", f"node {self.node_id}: {NO_ANSWER}", "try again", detail=ABANDONED)

        if isinstance(cause, Unimplemented):
            return NaradError("unsupported", "the node is too old for this call", "upgrade it")

        if isinstance(cause, Goodbye):
            self.retire()
            return NaradError("shuttingDown", "this node is shutting down", "use another node")

        self.transport.close(CLOSED)  # with a reason, the transport sends no farewell
        self.close()

        message = f"the answer of a node was lost: {error_text(cause) or CLOSED}"
        return NaradError("unknownOutcome", message, "look at the state before you try again")


def _has_error(answer: Any) -> bool:
    """Returns whether the answer carries an error."""
    try:
        return bool(answer._has("error"))
    except (capnp.KjException, AttributeError):  # `info` has no such field
        return False


def _wake(waiter: asyncio.Future[None]) -> None:
    """Completes the future, unless it is done or cancelled already."""
    if not waiter.done():
        waiter.set_result(None)
