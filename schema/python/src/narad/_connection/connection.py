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

from .._errors import NaradError, raise_if_foreign
from .._protocol.session import MALFORMED, Failure, Goodbye, Question, Unimplemented, words
from .channel import Channel
from .guest import Guest
from .roster import Address, Roster, read_members
from .stream import CLOSED
from .waiting import NO_ANSWER, spawn, to_event_loop, within

T = TypeVar("T")
#: Makes one call on a `Node`, whose methods take their arguments as pycapnp's do.
Send = Callable[[Any], Question]

#: The message for a method that the node lacks.
TOO_OLD = "the node is too old for this call"
#: How often the members are asked for: sooner than a node can join and another be drained.
_MEMBERS_S = 2.0
#: The same after a failure, and at a node before 0.10.0, which asks the leader.
_MEMBERS_SLOW_S = 10.0
#: A node that sends nothing for so long after that question is left, as by the Rust client.
_SILENT_S = 5.0
#: A connection that was read so lately is as fresh as one whose end is still on its way.
_FRESH_S = 0.001


class _Node:
    """Has the methods of the schema's `Node`."""

    def __init__(self, call: Callable[..., Question]) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Callable[..., Question]:
        method = vars(self)[name] = functools.partial(self._call, name)
        return method


class Watch(NamedTuple):
    """What a connection needs to look after its client, also while that is idle."""

    roster: Roster
    #: Surrounds the use of the connection, and ends a loan.
    access: Callable[[], AbstractAsyncContextManager[object]]
    on_silence: Callable[[], object]


class Connection:
    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.node_id = ""
        self._session = channel.session
        self._node = _Node(self._call)
        #: Of the attempts under way. They share one timer, which is set anew only when it fires or is too late.
        self._deadlines: dict[object, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._used = 0.0
        self._retired = False
        self._watching: asyncio.Task[None] | asyncio.TimerHandle | None = None
        self._login: tuple[str, str] | None = None
        self._guest: Guest | None = None
        channel.on_close(self._cancel_helpers)

    def close(self) -> None:
        self.channel.close()
        if self._guest:
            self._guest.close()

    def _cancel_helpers(self) -> None:
        for helper in self._timer, self._watching:
            if helper:
                helper.cancel()

    def retire(self) -> None:
        """Closes after the calls under way have their answers. Closing at once would leave their outcome unknown."""
        self._retired = True
        if not self._deadlines:
            self.close()

    def takes_calls(self) -> bool:
        return not self._session.ended and not self._retired

    def is_at_rest(self) -> bool:
        return not self._deadlines and self.channel.can_be_lent()

    def catch_up(self) -> None:
        """Reads an end that came while nobody looked. A call that was sent after it would have an unknown outcome."""
        if not self._deadlines and time.monotonic() - self._used > _FRESH_S:
            self.channel.read()

    def watch_members(self, watch: Watch) -> None:
        """Keeps the roster fresh while this connection lasts, and notices when its node falls silent."""
        self._watching = spawn(self._watch(watch))

    async def _watch(self, watch: Watch) -> None:
        is_local = False
        async with watch.access():
            # A failure here must not end the connection under the program's calls.
            with contextlib.suppress(Failure, *MALFORMED):
                if not self.channel.is_lent:  # else a borrower is stuck with it
                    is_local = await self._learn_members(watch)

        if self.takes_calls():
            pause_s = _MEMBERS_S if is_local else _MEMBERS_SLOW_S
            self._watching = self.channel.loop.call_later(pause_s, self.watch_members, watch)

    async def _learn_members(self, watch: Watch) -> bool:
        """Whether the node has answered from its own metadata."""
        arrivals = self.channel.arrivals
        try:
            answer = await within(_SILENT_S, self._answer(self._node.members(local=True)))
        except asyncio.TimeoutError:
            self.channel.read()  # it may be the event loop that stood still
            if self.channel.arrivals == arrivals and self.takes_calls():
                watch.on_silence()
            return False

        watch.roster.learn(read_members(answer.members), is_whole=True)
        return bool(answer.local)

    async def greet(self, place: Address, roster: Roster, login: tuple[str, str] | None) -> NaradError | None:
        # In TLS 1.3 a client learns only from its first read that its certificate was refused.
        await self._answer(self._session.bootstrap())
        answer = await self._answer(self._node.info())
        self.node_id = answer.info.id
        if not roster.admits(place, answer.info.id, answer.info.incarnation, answer.cluster):
            why = f"node {answer.info.id} answers there, and is no known member of this cluster"
            return NaradError("unavailable", f"{place[0]}:{place[1]}: {why}")
        if login is None:
            return None
        answer = await self._answer(self._node.login(*login))
        self._login = login
        return NaradError.read(answer.error) if answer._has("error") else None

    async def guest_node(self, limit_s: float) -> Any:
        """pycapnp's `Node` on this connection, or a `NaradError`."""
        self._guest = self._guest or Guest(self.channel, self._login, limit_s)
        try:
            node = await self._guest.entered()
        except RuntimeError:  # a later call may find the thread free
            self._guest = None
            raise
        if isinstance(node, NaradError):
            self.retire()
        return node

    async def ask(self, send: Send, read: Callable[[Any], T], limit_s: float) -> T | NaradError:
        if self._session.ended:
            return NaradError("unavailable", CLOSED, "try again")
        try:
            question = send(self._node)
        except (capnp.KjException, AttributeError, OverflowError, TypeError, ValueError) as cause:
            raise_if_foreign(cause)
            raise TypeError(f"an argument does not fit: {words(cause)}") from None
        if not isinstance(question, Question):  # the released example makes its own answers
            return read(await question)

        deadline = self._deadlines[question] = time.monotonic() + limit_s
        if deadline < self._timer_at and not self.channel.is_lent:
            self._set_timer(deadline)
        try:
            answer = await self._answer(question)
            result = NaradError.read(answer.error) if _has_error(answer) else read(answer)
            if question.topic is not None:
                await self._confirm(question)
            return result
        except (Failure, *MALFORMED) as cause:
            return self._lost(cause)
        finally:
            del self._deadlines[question]
            self._used = time.monotonic()
            if self._retired:
                self.retire()

    def _call(self, name: str, /, *args: object, **named: object) -> Question:
        return self._session.call(name, args, named)

    async def _confirm(self, question: Question) -> None:
        """On the event loop it does not wait, so no cancellation comes between it and the caller."""
        self._session.confirm(question)
        self.channel.flush()
        if self.channel.is_lent and self.channel.has_backlog():
            await to_event_loop()

    async def _answer(self, question: Question) -> Any:
        channel = self.channel
        channel.flush()
        try:
            if channel.is_lent:
                channel.wait_here(question)
                if question.outcome is None or channel.has_backlog():
                    await to_event_loop()
                    self._check_deadlines()
            if question.outcome is None:
                answered = channel.loop.create_future()
                question.on_outcome = lambda: None if answered.done() else answered.set_result(None)
                await answered
        except asyncio.CancelledError:
            self._session.cancel(question)
            channel.flush()
            if self._session.ended:
                channel.close()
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
            self._timer = self.channel.loop.call_later(deadline - time.monotonic(), self._check_deadlines)

    def _check_deadlines(self) -> None:
        deadline = math.inf if self.channel.is_lent else min(self._deadlines.values(), default=math.inf)
        if deadline <= time.monotonic():
            # The event loop may have been blocked, so the calls first get the answers that have come.
            self.channel.read()
            self.channel.loop.call_soon(self._expire, deadline)
        else:
            self._set_timer(deadline)

    def _expire(self, deadline: float) -> None:
        if not self.channel.is_lent and deadline in self._deadlines.values():
            self.channel.close(NO_ANSWER)
        else:
            self._check_deadlines()

    def _lost(self, cause: Exception) -> NaradError:
        if isinstance(cause, Unimplemented):
            return NaradError("unsupported", TOO_OLD, "upgrade it")
        if isinstance(cause, Goodbye):
            self.retire()
            return NaradError("shuttingDown", "this node is shutting down", "use another node")
        self.channel.close(CLOSED)
        self.close()
        message = f"the answer of a node was lost: {words(cause) or CLOSED}"
        return NaradError("unknownOutcome", message, "look at the state before you try again")


def _has_error(answer: Any) -> bool:
    try:
        return bool(answer._has("error"))
    except (capnp.KjException, AttributeError):  # `info` has no such field
        return False
