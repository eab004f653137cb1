"""The base class of the clients: it holds their settings, and retries their calls.

The *items* of a call are its records or its leases, and each gets a result of its own. The *main
channel* is the client's connection to whichever node answers. A *suspect* is a node that the client
avoids as silent or unhealthy.
"""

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

from .._connection.channel import Channel
from .._connection.connection import ABANDONED, Send
from .._connection.contexts import resolve
from .._connection.suspects import should_try_other_node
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
#: A function that sends items, given how many times they have failed before.
Retriable = Callable[[list[Fields], int], Awaitable[list[Any]]]
Unsettled = list[tuple[Delivery, NaradError]]

#: The first and the longest pause between attempts. A move's freeze is over after the first, and a
#: node that is back is found within the longest.
_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0


class _Backoff:
    """The growing pauses between the attempts of one call, until a deadline."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self._pause_s = _PAUSE_S

    async def wait(self, retry_after_ms: int) -> bool:
        """Sleeps for `retry_after_ms` or longer, but not past the deadline.

        Returns False, without sleeping, if the deadline has already passed.
        """
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            return False

        # Both have jitter, so that clients which were refused together do not return together.
        own_pause_s = self._pause_s * random.uniform(0.5, 1)
        advised_pause_s = retry_after_ms / 1000 * random.uniform(1, 1.5)
        pause_s = max(own_pause_s, advised_pause_s)

        await switch_to_event_loop()
        await asyncio.sleep(min(left_s, pause_s))
        self._pause_s = min(self._pause_s * 2, _PAUSE_MAX_S)
        return True


class BaseClient:
    """Holds a client's settings and state, and sends its calls with retries."""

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
        servers, credentials = resolve(servers, credentials, context)
        channel = Channel(servers, credentials, seconds("call_s", call_s))
        self._start_with(channel)

        self._known_nodes = channel.known_nodes
        call_ms = min(channel.call_s * 1000, UINT32_MAX)
        #: The timeout that a produce tells the node, so that it refuses in time what its disk
        #: cannot take.
        self._call_ms = max(1, int(call_ms))
        self._give_up_s = seconds("give_up_s", give_up_s)
        self._dedup_ids = dedup_ids
        #: Calls and records that were sent again, by error code.
        self.repeated: Counter[str] = Counter()
        #: Leases whose ack, nack or other call was sent again, by error code.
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
        """Returns a copy of this client, on the same connections, that never gives up retrying.

        It is for callers that bound the time of their calls by themselves.
        """
        client = copy.copy(self)
        client._give_up_s = math.inf
        return client

    def _start_with(self, channel: Channel) -> None:
        """Gives the client a fresh state, with `channel` as its main channel.

        It is only for a new client and for a forked child, since it does not close a former state.
        """
        self._state = ClientState(channel)

    def _current_state(self) -> ClientState:
        """Returns the state that the running call has to use.

        `Client` has one for each event loop.
        """
        return self._state

    @property
    def _channel(self) -> Channel:
        """The main channel of the running call's state."""
        return self._current_state().channel

    @property
    def _order(self) -> KeyOrder:
        """The key order of the running call's state."""
        return self._current_state().order

    @property
    def _isolation(self) -> IsolationLock:
        """The isolation lock of the running call's state."""
        return self._current_state().isolation

    def _with_new_connections(self) -> Self:
        """Returns a client with the same settings, which makes connections of its own.

        It shares the lock with which a job runs alone, since the running workers go on using that.
        """
        renewed = copy.copy(self)
        renewed._state = ClientState(self._channel.clone(), self._isolation)
        _clients.add(renewed)  # so that a forked child resets it too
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
        """Stores the records of one `produce`, and returns a `Placed` or an error for each.

        `send` calls the node's `method`, and `read` converts one result. `partition` is -1 if the
        caller has named none. `random_id_items` are the items whose dedup ids the client has made.
        """
        state = self._current_state()
        send_records = partial(self._attempt, send, read)
        produce_call = ProduceCall(state, topic, partition, method, send_records, random_id_items)
        produce_call.start_clock(self._give_up_s)
        store = partial(self._store_part, produce_call)

        may_be_ordered = state.order.is_ordered(topic) is not False  # None means not known
        if may_be_ordered:
            keys = {item["key"] for item in items if "key" in item}
            if keys:
                return await self._store_keyed(topic, keys, items, store, produce_call.expires_at)

        return await _send_in_parts(items, store)

    async def _store_part(self, produce_call: ProduceCall, items: list[Fields]) -> list[Any]:
        """Stores records that fit one call, with retries, and renews `give_up_s` for the next."""
        results = await self._retry_items(
            produce_call.attempt, self.repeated, items, produce_call.give_up_at, stores=True
        )

        # Each part gets the whole time, so that a call can store any number of records.
        produce_call.start_clock(self._give_up_s)
        return results

    async def _store_keyed(
        self, topic: str, keys: set[bytes], items: list[Fields], store: Attempt, expires_at: float
    ) -> list[Any]:
        """Stores records of which some or all have `keys`, and returns a result for each.

        In an ordered topic it first waits for earlier calls with those keys, and sends nothing if
        that wait ends after `expires_at`. A *ticket* is the call's place in the queue of each key.
        A failure that is noted in it also fails that key's records in the calls behind it.
        """
        # The ticket is taken before anything is awaited, so tickets are in the order of the
        # `produce` calls.
        with self._order.ticket(topic, keys) as ticket:
            is_ordered: bool | NaradError | None = self._order.is_ordered(topic)
            if is_ordered is None:
                is_ordered = await self._look_up_ordered(topic)

            if isinstance(is_ordered, NaradError):
                errors = [is_ordered] * len(items)
                ticket.note_results(items, errors)
                return errors

            if is_ordered:
                await ticket.wait_until_first(expires_at)
                results = await _send_in_parts(items, partial(ticket.send, store))
                ticket.note_results(items, results)  # this includes the parts that were not sent
                return results

        # The topic is not ordered, so the ticket is given up before anything is sent.
        return await _send_in_parts(items, store)

    async def _look_up_ordered(self, topic: str) -> bool | NaradError:
        """Asks a node whether the topic is ordered, with retries. Returns the error if that fails.

        Concurrent callers share one call: each passes a placeholder item through the batcher.
        """
        batcher = self._current_state().batcher
        ask = partial(self._ask_if_ordered, topic)

        def attempt(placeholders: list[Fields], _failures: int) -> Awaitable[list[Any]]:
            return batcher.send((topic, "locate"), ask, placeholders)

        placeholder: Fields = {}
        results: list[bool | NaradError] = await self._retry_items(attempt, self.repeated, [placeholder])
        return results[0]

    async def _ask_if_ordered(self, topic: str, placeholders: list[Fields]) -> list[Any]:
        """Asks once whether the topic is ordered, for the `produce` calls that wait to know it.

        Each of `placeholders` stands for one such call, and gets the same bool or error.
        """
        answer = await self._channel.attempt(lambda node: node.locate(topic), lambda got: got.topic.settings.ordered)

        if isinstance(answer, NaradError):
            # The error becomes the result of records that were not sent, so their outcome is known.
            if answer.code in UNKNOWN:
                answer = not_sent_error("its topic could not be looked up", answer)
            answer.whole_call = True
        else:
            self._order.remember(topic, answer)
        return [answer] * len(placeholders)

    def _call(
        self, send: Send, read: Callable[[Any], T], retry_codes: frozenset[str] = TRANSIENT, wait_s: float = 0.0
    ) -> Awaitable[T]:
        """Makes a call on the main channel, and retries it after the errors in `retry_codes`.

        `send` makes the call on a node, and `read` converts its answer. `wait_s` is how long the
        node may wait on purpose, as in a long poll.
        """
        attempt = partial(self._current_state().channel.attempt, send, read, wait_s)
        return self._retry(attempt, retry_codes, wait_s)

    async def _retry(
        self, attempt: Callable[[], Awaitable[T | NaradError]], retry_codes: frozenset[str], wait_s: float
    ) -> T:
        """Returns the first result of `attempt` that is no error.

        It raises an error whose code is not in `retry_codes`, and any error once `give_up_s` plus
        `wait_s` is over.
        """
        backoff = _Backoff(time.monotonic() + self._give_up_s + wait_s)
        while True:
            result = await attempt()
            if not isinstance(result, NaradError):
                return result

            will_retry = result.code in retry_codes and await backoff.wait(result.retry_after_ms)
            if not will_retry:
                raise copy.copy(result)  # a copy, since callers share the error of a dial
            self.repeated[result.code] += 1

    async def _settle(
        self, deliveries: Iterable[Delivery], send: SendItems, topic: str = "", batch_key: Hashable = None
    ) -> Unsettled:
        """Sends an ack or another call about leases, and returns the failures with their errors.

        The call is retried after transient errors. Concurrent calls with the same `batch_key` can
        be joined, and those without one never are. If a call fails as a whole, its error is raised.
        """
        deliveries = list(deliveries)
        leases = [lease_fields(delivery) for delivery in deliveries]

        attempt = partial(self._settle_once, send, topic, batch_key)
        send_with_retries = partial(self._retry_items, attempt, self.settled_again)
        results = await _send_in_parts(leases, send_with_retries)
        if not any(results):
            return []

        for error in results:
            if error and error.whole_call:
                raise copy.copy(error)
        return [(delivery, error) for delivery, error in zip(deliveries, results) if error]

    async def _settle_once(
        self, send: SendItems, topic: str, batch_key: Hashable, leases: list[Fields], failures: int
    ) -> list[Any]:
        """Makes one attempt of a call about leases, and returns None or an error for each.

        The first attempt uses the main channel, unless a worker has found the network split: then
        it goes to the first lease's owner, if that answers. Retries go to the healthy nodes in
        turn, since another node may reach an owner that the main channel's node cannot.
        """
        state = self._current_state()
        channel = None
        if failures:
            channel = await state.channel_pool.channel_for_retry(failures)
        elif state.poll_router.is_split(topic):
            channel = await state.poll_router.channel_across_split(topic, leases[0]["partition"])

        attempt = partial(self._attempt, send, read_settled, channel or state.channel)
        if not batch_key:
            return await attempt(leases)

        # Only calls for the same partitions are joined: an owner that is away must not hold up
        # other leases.
        partitions = frozenset([lease["partition"] for lease in leases])
        return await state.batcher.send((topic, batch_key, partitions, channel), attempt, leases)

    async def _attempt(
        self,
        send: SendItems,
        read: Callable[[Any], object],
        channel: Channel | None,
        items: list[Fields],
        *,
        may_repeat: bool = False,
    ) -> list[Any]:
        """Sends items once, on `channel` or else the main channel, and returns a result for each.

        If the call fails as a whole, every item gets that error. `may_repeat` is for records whose
        dedup ids make a repeat harmless. It lets the channel stop waiting for a node that becomes a
        suspect (`ABANDONED`), and the records are then sent once more.
        """
        channel = channel or self._current_state().channel
        # Sending an oversized record might end the connection. Such a record always comes alone.
        if len(items) == 1 and size_bytes(items) > CALL_MAX_BYTES:
            hint = 'keep it elsewhere and send its name, as "Large payloads" in records.md of the manual shows'
            return [NaradError("tooLarge", "the record is larger than a call may be", hint)]

        results = await channel.attempt(
            lambda node: send(node, items), lambda answer: list(map(read, answer.results)), may_repeat=may_repeat
        )

        if isinstance(results, NaradError):
            if may_repeat and results.detail == ABANDONED:
                return await self._repeat_early(send, read, items)
            return _fail_all(items, results)

        if len(results) != len(items):
            return _fail_all(items, NaradError("internal", "the node did not answer every item", "see its log"))

        # Leases are left out, since their errors come from their owners and not from this node.
        if read is not read_settled and any_failed(results):
            _note_refusal(channel, results)
        return results

    async def _repeat_early(self, send: SendItems, read: Callable[[Any], object], items: list[Fields]) -> list[Any]:
        """Sends records again on the main channel, after their attempt gave up on a suspect.

        It does so at once, and even after `give_up_s`, since that attempt was cut short and might
        still have succeeded. For the same reason, each error of the repeat is an unknown outcome.
        """
        self.repeated["unknownOutcome"] += len(items)
        results = await self._attempt(send, read, channel=None, items=items, may_repeat=False)
        return [_as_unknown_outcome(result) if type(result) is NaradError else result for result in results]

    async def _retry_items(
        self,
        attempt: Retriable,
        repeated: Counter[str],
        items: list[Fields],
        give_up_at: float | None = None,
        *,
        stores: bool = False,
    ) -> list[Any]:
        """Sends `items`, and returns a result for each.

        Those with a transient error are sent again until `give_up_at`, or by default for
        `give_up_s`. Retries are counted in `repeated`. `stores` says that the items are records:
        once an attempt may have stored one, any error that it ends with becomes `unknownOutcome`.
        """
        if not give_up_at:
            give_up_at = time.monotonic() + self._give_up_s

        failures = 0
        results = await attempt(items, failures)
        if not any_failed(results):
            return results

        backoff = _Backoff(give_up_at)
        in_doubt: set[int] = set()  # the indexes of the items that have had an unknown outcome
        while pending := errors_of(results, TRANSIENT):
            in_doubt.update(index for index, error in pending.items() if error.code in UNKNOWN)
            retry_after_ms = max(error.retry_after_ms for error in pending.values())
            if not await backoff.wait(retry_after_ms):
                break

            failures += 1
            repeated.update(error.code for error in pending.values())
            retried = await attempt([items[index] for index in pending], failures)

            for index, result in zip(pending, retried):
                # If a retry has expired in this client's queue, the error before it says more.
                was_never_sent = type(result) is NaradError and result._local_cause is LocalCause.EXPIRED
                if not was_never_sent:
                    results[index] = result

        # An attempt whose answer was lost may have succeeded, so a later refusal must not promise
        # that a record is not stored. A lease's error is replaced only if it is still transient
        # (in `pending`), since a final one such as `staleLease` makes no such promise.
        for index in in_doubt:
            if type(results[index]) is NaradError and (stores or index in pending):
                results[index] = _as_unknown_outcome(results[index])
        return results


_clients: weakref.WeakSet[BaseClient] = weakref.WeakSet()


@fork.in_child
def _reset_clients() -> None:
    """Gives each inherited client a fresh state in a forked child.

    The child then makes connections of its own, and sends nothing that the parent had queued.
    """
    for client in _clients:
        fork.inherited.append(copy.copy(client))  # a child must never free the parent's state
        client._start_with(client._state.channel.clone())


def _send_in_parts(items: list[Fields], store: Attempt) -> Awaitable[list[Any]]:
    """Sends the items in as many calls as their size needs, and returns a result for each."""
    if len(items) == 1:  # the loop over the parts would show in the time of a lone call
        return store(items)
    return _send_each_part(split(items), store)


async def _send_each_part(parts: Iterable[list[Fields]], store: Attempt) -> list[Any]:
    """Passes the parts to `store` one after another, and returns a result for each item.

    Once a part's last result is the error of a whole call, the later parts get it and are not sent.
    """
    results: list[Any] = []
    for part in parts:
        last = results[-1] if results else None
        if isinstance(last, NaradError) and last.whole_call:
            results += [last] * len(part)  # sending this part would only fail as slowly
        else:
            results += await store(part)
    return results


def _fail_all(items: list[Fields], error: NaradError) -> list[Any]:
    """Marks `error` as that of a whole call, and returns it as the result of each item."""
    error.whole_call = True
    return [error] * len(items)


def _note_refusal(channel: Channel, results: list[Any]) -> None:
    """Tells the channel of the first error, if any, after which another node may do better."""
    for error in errors_of(results, TRANSIENT).values():
        if should_try_other_node(error):
            channel.note_failure(error)
            return


def _as_unknown_outcome(error: NaradError) -> NaradError:
    """Returns a copy of `error` with the code `unknownOutcome`.

    That the last attempt was refused says nothing about an earlier one whose answer was lost.
    """
    error = copy.copy(error)
    error.code = "unknownOutcome"
    if error.detail == "disk_overloaded":  # this detail promises that nothing is stored
        error.detail = ""
    return error
