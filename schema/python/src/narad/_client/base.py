"""What a client keeps between its calls, and when those are sent again."""

from __future__ import annotations

import asyncio
import copy
import math
import os
import random
import time
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._connection.channel import Channel, should_try_other_node
from .._connection.connection import ABANDONED, Send
from .._connection.contexts import resolve
from .._connection.waiting import switch_to_event_loop
from .._credentials import Credentials
from .._errors import TRANSIENT, UNKNOWN, LocalCause, NaradError, any_failed, errors_of
from .._numbers import UINT32_MAX, Seconds, seconds
from .._process import fork
from .._records import Delivery, Fields, lease_fields, read_settled
from .batching import CALL_MAX_BYTES, Attempt, size_bytes, split
from .isolation import IsolationLock
from .name import chosen_name, process_name
from .order import KeyOrder, not_sent_error
from .producing import ProduceCall
from .state import ClientState

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")
SendItems = Callable[[Any, list[Fields]], Any]
#: Sends items that have failed so many times before.
Retriable = Callable[[list[Fields], int], Awaitable[list[Any]]]
Unsettled = list[tuple[Delivery, NaradError]]

#: Between attempts: a freeze is over by the first, and a node that is back is found within the longest.
_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0


class _Backoff:
    def __init__(self, end: float) -> None:
        self._end = end
        self._pause_s = _PAUSE_S

    async def wait(self, advice_ms: int) -> bool:
        """False when the time is over."""
        left_s = self._end - time.monotonic()
        if left_s <= 0:
            return False

        # Both vary, so that clients which were refused together do not return together.
        pause_s = max(self._pause_s * random.uniform(0.5, 1), advice_ms / 1000 * random.uniform(1, 1.5))
        await switch_to_event_loop()
        await asyncio.sleep(min(left_s, pause_s))
        self._pause_s = min(self._pause_s * 2, _PAUSE_MAX_S)
        return True


class BaseClient:
    def __init__(
        self,
        servers: Sequence[str] | None = None,
        call_s: Seconds = 10.0,
        give_up_s: Seconds = 60.0,
        *,
        credentials: Credentials | None = None,
        dedup_ids: bool = False,
        name: str | None = None,
        context: str | None = None,
    ) -> None:
        self._chosen_name = chosen_name(name)
        channel = Channel(*resolve(servers, credentials, context), seconds("call_s", call_s))
        self._start_with(channel)
        self._known_nodes = channel.known_nodes
        #: A produce tells the node, which refuses in time what its disk cannot take.
        self._call_ms = max(1, int(min(channel.call_s * 1000, UINT32_MAX)))
        self._give_up_s = seconds("give_up_s", give_up_s)
        self._dedup_ids = dedup_ids
        #: Calls and records that were sent again, by error code.
        self.repeated: Counter[str] = Counter()
        #: The same for leases.
        self.settled_again: Counter[str] = Counter()
        fork.notice()
        _clients.add(self)

    @property
    def name(self) -> str:
        """Its name among a topic's consumers."""
        return self._chosen_name or process_name(os.getpid())

    def close(self) -> None:
        """Ends the connections. Calls that still run fail."""
        self._state.close()

    def _with_endless_retries(self) -> Self:
        """This client, on the same connection, for a caller that bounds the time of its calls by itself."""
        patient = copy.copy(self)
        patient._give_up_s = math.inf
        return patient

    def _start_with(self, channel: Channel) -> None:
        self._state = ClientState(channel)

    def _current_state(self) -> ClientState:
        """The state that the running call has to use."""
        return self._state

    @property
    def _channel(self) -> Channel:
        return self._current_state().channel

    @property
    def _order(self) -> KeyOrder:
        return self._current_state().order

    @property
    def _isolation(self) -> IsolationLock:
        return self._current_state().isolation

    def _with_new_connections(self) -> Self:
        """A client with the same settings, which makes connections of its own."""
        renewed = copy.copy(self)
        renewed._state = ClientState(self._channel.clone(), self._isolation)
        _clients.add(renewed)
        return renewed

    async def _store(
        self,
        topic: str,
        partition: int,
        method: str,
        send: SendItems,
        read: Callable[[Any], object],
        items: list[Fields],
        random_id_items: list[Fields],
    ) -> list[Any]:
        state = self._current_state()
        producing = ProduceCall(state, topic, partition, method, partial(self._attempt, send, read), random_id_items)
        producing.start_clock(self._give_up_s)

        store = partial(self._store_part, producing)
        if state.order.is_ordered(topic) is not False and (keys := {item["key"] for item in items if "key" in item}):
            return await self._store_keyed(topic, keys, items, store, producing.expires_s)
        return await _in_parts(items, store)

    async def _store_part(self, producing: ProduceCall, items: list[Fields]) -> list[Any]:
        results = await self._repeat(producing.attempt, self.repeated, items, producing.give_up_at_s, stores=True)

        # Each part gets the whole time, so that a call can store any number of records.
        producing.start_clock(self._give_up_s)
        return results

    async def _store_keyed(
        self, topic: str, keys: set[bytes], items: list[Fields], store: Attempt, expires_s: float
    ) -> list[Any]:
        # The turn is taken before anything is awaited, so it is that of the call of `produce`.
        with self._order.ticket(topic, keys) as ticket:
            answer: bool | NaradError | None = self._order.is_ordered(topic)
            if answer is None:
                ask = partial(
                    self._current_state().batcher.send, (topic, "locate"), partial(self._ask_if_ordered, topic)
                )
                (answer,) = await self._repeat(lambda callers, _: ask(callers), self.repeated, [{}])
            if isinstance(answer, NaradError):
                ticket.note_results(items, [answer] * len(items))
                return [answer] * len(items)
            if answer:
                await ticket.wait_until_first(expires_s)
                results = await _in_parts(items, partial(ticket.send, store))
                ticket.note_results(items, results)  # also the parts that were left out
                return results
        return await _in_parts(items, store)

    async def _ask_if_ordered(self, topic: str, callers: list[Fields]) -> list[Any]:
        answer = await self._channel.attempt(lambda node: node.locate(topic), lambda got: got.topic.settings.ordered)
        if isinstance(answer, NaradError):
            answer = not_sent_error("its topic could not be looked up", answer) if answer.code in UNKNOWN else answer
            answer.whole_call = True
        else:
            self._order.remember(topic, answer)
        return [answer] * len(callers)

    def _call(
        self, send: Send, read: Callable[[Any], T], retry_codes: frozenset[str] = TRANSIENT, wait_s: float = 0.0
    ) -> Awaitable[T]:
        return self._retry(partial(self._current_state().channel.attempt, send, read, wait_s), retry_codes, wait_s)

    async def _retry(
        self, attempt: Callable[[], Awaitable[T | NaradError]], retry_codes: frozenset[str], wait_s: float
    ) -> T:
        backoff = _Backoff(time.monotonic() + self._give_up_s + wait_s)
        while True:
            result = await attempt()
            if not isinstance(result, NaradError):
                return result
            if result.code not in retry_codes or not await backoff.wait(result.retry_after_ms):
                raise copy.copy(result)  # callers share the error of a dial
            self.repeated[result.code] += 1

    async def _settle(
        self, deliveries: Iterable[Delivery], send: SendItems, topic: str = "", join: Hashable = None
    ) -> Unsettled:
        deliveries = list(deliveries)
        leases = [lease_fields(delivery) for delivery in deliveries]
        attempt = partial(self._settle_once, send, topic, join)
        results = await _in_parts(leases, partial(self._repeat, attempt, self.settled_again))
        if not any(results):
            return []
        for error in results:
            if error and error.whole_call:
                raise copy.copy(error)
        return [(delivery, error) for delivery, error in zip(deliveries, results) if error]

    async def _settle_once(
        self, send: SendItems, topic: str, join: Hashable, leases: list[Fields], failures: int
    ) -> list[Any]:
        """Retries try other nodes, which may reach an owner that the client's own cannot."""
        state = self._current_state()
        channel = None
        if failures:
            channel = await state.channel_pool.channel_for_retry(failures)
        elif state.poll_router.is_split(topic):
            channel = await state.poll_router.channel_across_split(topic, leases[0]["partition"])

        attempt = partial(self._attempt, send, read_settled, channel or state.channel, False)
        if not join:
            return await attempt(leases)

        # Only calls for the same partitions are joined: an owner that is away must not hold up
        # other leases.
        partitions = frozenset([lease["partition"] for lease in leases])
        return await state.batcher.send((topic, join, partitions, channel), attempt, leases)

    async def _attempt(
        self,
        send: SendItems,
        read: Callable[[Any], object],
        channel: Channel | None,
        may_repeat: bool,
        items: list[Fields],
    ) -> list[Any]:
        channel = channel or self._current_state().channel
        if len(items) == 1 and size_bytes(items) > CALL_MAX_BYTES:  # it might end the connection
            return [NaradError("tooLarge", "the record is larger than a call may be", "split it")]

        results = await channel.attempt(
            lambda node: send(node, items), lambda answer: list(map(read, answer.results)), 0.0, may_repeat
        )
        if not isinstance(results, NaradError):
            if len(results) == len(items):
                # The error of a lease is its owner's, and says nothing about this node.
                if read is not read_settled and any_failed(results):
                    if refusal := next(filter(should_try_other_node, errors_of(results, TRANSIENT).values()), None):
                        channel.note_failure(refusal)
                return results
            results = NaradError("internal", "the node did not answer every item", "see its log")
        elif may_repeat and results.detail == ABANDONED:
            return await self._repeat_early(send, read, items)

        results.whole_call = True
        return [results] * len(items)

    async def _repeat_early(self, send: SendItems, read: Callable[[Any], object], items: list[Fields]) -> list[Any]:
        """Also after `give_up_s`, since the abandoned attempt might still have succeeded."""
        self.repeated["unknownOutcome"] += len(items)
        results = await self._attempt(send, read, None, False, items)
        return [_in_doubt(result) if type(result) is NaradError else result for result in results]

    async def _repeat(
        self,
        attempt: Retriable,
        repeated: Counter[str],
        items: list[Fields],
        give_up_at_s: float | None = None,
        *,
        stores: bool = False,
    ) -> list[Any]:
        """Sends `items`, and again those whose error allows it, until the time is over."""
        give_up_at_s = give_up_at_s or time.monotonic() + self._give_up_s
        results = await attempt(items, 0)
        if not any_failed(results):
            return results

        backoff = _Backoff(give_up_at_s)
        failures = 0
        in_doubt: set[int] = set()
        while left := errors_of(results, TRANSIENT):
            in_doubt.update(at for at, error in left.items() if error.code in UNKNOWN)
            if not await backoff.wait(max(error.retry_after_ms for error in left.values())):
                break

            failures += 1
            repeated.update(error.code for error in left.values())
            for at, result in zip(left, await attempt([items[at] for at in left], failures)):
                # If a retry was never sent, the node's last error says more.
                if type(result) is not NaradError or result._local_cause is not LocalCause.EXPIRED:
                    results[at] = result

        # A record's refusal would promise that it is not stored. That of a lease promises nothing.
        for at in in_doubt:
            if type(results[at]) is NaradError and (stores or at in left):
                results[at] = _in_doubt(results[at])
        return results


_clients: weakref.WeakSet[BaseClient] = weakref.WeakSet()


@fork.in_child
def _start_anew() -> None:
    """An inherited client makes a connection of its own, and sends nothing that the parent had queued."""
    for client in _clients:
        fork.inherited.append(copy.copy(client))
        client._start_with(client._state.channel.clone())


def _in_parts(items: list[Fields], store: Attempt) -> Awaitable[list[Any]]:
    """A single item skips the loop, which would show in the time of a lone call."""
    return store(items) if len(items) == 1 else _each(split(items), store)


async def _each(parts: Iterable[list[Fields]], store: Attempt) -> list[Any]:
    results: list[Any] = []
    for part in parts:
        if results and isinstance(results[-1], NaradError) and results[-1].whole_call:
            results += results[-1:] * len(part)  # the rest would only fail as slowly
        else:
            results += await store(part)
    return results


def _in_doubt(error: NaradError) -> NaradError:
    """The last attempt's "not done" says nothing about an earlier one whose answer was lost."""
    error = copy.copy(error)
    error.code = "unknownOutcome"
    if error.detail == "disk_overloaded":  # which promises that nothing is stored
        error.detail = ""
    return error
