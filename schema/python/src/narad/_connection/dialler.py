"""Makes connections: to one address, or to the first of several that answers.

Trying addresses one after another would cost a whole timeout for each silent node. Trying all at
once would make every client connect to every node. So dials overlap: the next one starts when one
has ended without a healthy node, or after `NEXT_DIAL_S`.

A *dial* opens a connection and *greets* the node, which says who it is and whether it is healthy.
Only the winner is then asked for a login. An address is *given* if the user has named it, and
*learned* if the cluster has. A client behind a proxy may never be able to reach a learned one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from .._credentials import Credentials, certificate_error, load
from .._errors import NaradError
from .._protocol.session import MALFORMED, Failure, Unimplemented, words
from .channel import Channel
from .connection import Connection
from .roster import Address, Roster, address_text
from .stream import CLOSED, addresses_of, open_stream
from .suspects import PROBE_INTERVAL_S, SLOW_PROBE_INTERVAL_S, Cause, Suspects
from .waiting import NO_ANSWER, spawn, within

#: How long a dial is waited for before another way is tried beside it.
NEXT_DIAL_S = 0.25
#: For TCP and TLS together; allows for two lost SYNs.
CONNECT_S = 5.0
#: The same where an answer is unlikely: at a suspect, or at a learned address behind a proxy.
BRIEF_CONNECT_S = 1.5

_FAILURES = (OSError, asyncio.TimeoutError, Failure, *MALFORMED)

Errors = dict[Address, NaradError]


class Dialler:
    """Notes every outcome in `suspects`. A client's event loops share it."""

    def __init__(self, roster: Roster, suspects: Suspects, credentials: Credentials, call_s: float) -> None:
        self.roster = roster
        self.suspects = suspects
        self._credentials = credentials
        self._call_s = call_s

    def is_suspect(self, place: Address) -> bool:
        return self.suspects.at(place, self.roster.node_at(place)) is not None

    def is_hearsay(self, place: Address) -> bool:
        """Whether the address is a learned one that has never answered."""
        return not self.roster.is_given(place) and self.suspects.contact(place).node_id is None

    def probe_interval_s(self, place: Address) -> float:
        return SLOW_PROBE_INTERVAL_S if self.is_hearsay(place) else PROBE_INTERVAL_S

    async def connect(self, places: Sequence[Address], connect_s: float, *, takes_sick: bool) -> Connection | Errors:
        """Logs in at the first healthy node that answers. With `takes_sick`, else at a sick one."""
        errors: Errors = {}
        while left := [place for place in places if place not in errors]:
            connection = await self._race(left, connect_s, takes_sick, errors)
            if connection is None:
                break

            error = await self._log_in(connection)
            if error is None:
                return connection

            # A probe does not log in, so it would end this suspicion at once.
            self.suspects.add(connection.place, None, "unreachable", SLOW_PROBE_INTERVAL_S)

            # The other nodes would refuse the secret too. But a learned address may lead to another
            # cluster by now, so its refusal is not final.
            if error.detail == "wrong_secret" and self.roster.is_given(connection.place):
                return {connection.place: error}
            errors[connection.place] = error
        return errors

    async def _race(
        self, places: list[Address], connect_s: float, takes_sick: bool, errors: Errors
    ) -> Connection | None:
        """A dial has to be answered to win, since the kernel of a paused node still accepts it."""
        answered: list[Connection] = []
        dials: dict[Address, asyncio.Task[None]] = {}

        async def dial(place: Address) -> None:
            is_spare = len(places) > 1 and not self.roster.is_given(place)
            limit_s = min(connect_s, BRIEF_CONNECT_S) if is_spare else connect_s
            result = await self.greet(place, limit_s, self._call_s)
            if isinstance(result, NaradError):
                errors[place] = result
            else:
                answered.append(result)

        waiting = list(places)
        try:
            while waiting or dials:
                if waiting:
                    place = waiting.pop(0)
                    dials[place] = spawn(dial(place))

                ended, _ = await asyncio.wait(dials.values(), timeout=NEXT_DIAL_S, return_when=asyncio.FIRST_COMPLETED)

                # A dial puts the failures that it expects into `errors`. This raises any other.
                for task in ended:
                    task.result()
                dials = {place: task for place, task in dials.items() if task not in ended}

                for at, connection in enumerate(answered):
                    if not self.suspects.of_node(connection.node_id):
                        return answered.pop(at)

                # Only sick nodes have answered, if any. One is taken unless a healthy node may
                # still answer. Dials that were silent for this whole wait are not counted on.
                candidates = [*waiting, *dials] if ended else waiting
                if answered and takes_sick and all(map(self.is_suspect, candidates)):
                    return answered.pop(0)
            return None
        finally:
            # The winner has been taken out of `answered`, so this closes only the others.
            for task in dials.values():
                task.cancel()
            for connection in answered:
                connection.close()

    async def greet(self, place: Address, connect_s: float, answer_s: float) -> Connection | NaradError:
        """A connection whose node has said who it is. No secret is sent."""
        self.suspects.note_question(place)
        tls = None
        node_id = None
        cause: Cause = "unreachable"

        async def greet_at(entry: object) -> Connection:
            stream = await within(connect_s, open_stream(entry, tls))
            connection = Connection(Channel(*stream), place, login)
            try:
                if stranger := await within(answer_s, connection.greet(self.roster)):
                    raise stranger
                return connection
            except BaseException:
                # This includes the cancellation of a dial that has lost its race.
                connection.close()
                raise

        try:
            tls, login = load(self._credentials)
            connection = await _first_greeted(await within(connect_s, addresses_of(*place)), greet_at)
            self.suspects.note_answer(place, connection.node_id, connection.first_condition)
            return connection
        except NaradError as refusal:
            error = refusal
        except _FAILURES as failure:
            error = certificate_error(address_text(place), _why(failure), tls) or _dial_error(place, failure)

            # The failure counts against the node that last answered at this address.
            node_id = self.suspects.contact(place).node_id
            if isinstance(failure, asyncio.TimeoutError):
                cause = "silent"

        self.suspects.add(place, node_id, cause, self.probe_interval_s(place))
        return error

    async def _log_in(self, connection: Connection) -> NaradError | None:
        """Closes the connection unless the login succeeds, also if the caller is cancelled."""
        with contextlib.ExitStack() as unless_logged_in:
            unless_logged_in.callback(connection.close)
            try:
                error = await within(self._call_s, connection.log_in())
            except _FAILURES as failure:
                return _dial_error(connection.place, failure)

            if error is None:
                unless_logged_in.pop_all()
            return error


async def _first_greeted(entries: list[Any], greet: Callable[[Any], Coroutine[Any, Any, Connection]]) -> Connection:
    """Tries the addresses of one name with overlap, so that a silent one does not hide the rest."""
    if len(entries) == 1:
        return await greet(entries[0])

    dials: set[asyncio.Task[Connection]] = set()
    failures: list[BaseException] = []
    try:
        while entries or dials:
            if entries:
                dials.add(spawn(greet(entries.pop(0))))

            ended, _ = await asyncio.wait(dials, timeout=NEXT_DIAL_S, return_when=asyncio.FIRST_COMPLETED)
            for dial in ended:
                dials.remove(dial)
                if (failure := dial.exception()) is None:
                    return dial.result()
                failures.append(failure)
    finally:
        # A dial that has already succeeded cannot be cancelled, so its connection is closed.
        for dial in dials:
            if not dial.cancel() and not dial.cancelled() and not dial.exception():
                dial.result().close()

    # What a node has said, as about a certificate, tells more than an address without a node.
    said = (failure for failure in failures if isinstance(failure, (ssl.SSLError, Failure, NaradError)))
    raise next(said, failures[0])


def _why(failure: BaseException) -> str:
    return words(failure) or (NO_ANSWER if isinstance(failure, asyncio.TimeoutError) else CLOSED)


def _dial_error(place: Address, failure: BaseException) -> NaradError:
    server = address_text(place)
    if isinstance(failure, Unimplemented):
        return NaradError("unsupported", f"{server} is too old for logins", "upgrade it")
    return NaradError("unavailable", f"{server}: {_why(failure)}")
