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
from .._protocol.session import MALFORMED, Failure, Unimplemented, error_text
from .connection import Connection
from .known_nodes import Address, KnownNodes, format_address
from .stream import CLOSED, open_stream, resolve_host
from .suspects import PROBE_INTERVAL_S, SLOW_PROBE_INTERVAL_S, Cause, Suspects
from .transport import Transport
from .waiting import NO_ANSWER, spawn, with_timeout

#: How long a dial is waited for before another way is tried beside it.
NEXT_DIAL_S = 0.25
#: For TCP and TLS together; allows for two lost SYNs.
CONNECT_S = 5.0
#: The same where an answer is unlikely: at a suspect, or at a learned address behind a proxy.
BRIEF_CONNECT_S = 1.5

_FAILURES = (OSError, asyncio.TimeoutError, Failure, *MALFORMED)

Errors = dict[Address, NaradError]


class Connector:
    """Notes every outcome in `suspects`. A client's event loops share it."""

    def __init__(self, known_nodes: KnownNodes, suspects: Suspects, credentials: Credentials, call_s: float) -> None:
        self.known_nodes = known_nodes
        self.suspects = suspects
        self._credentials = credentials
        self._call_s = call_s

    def is_suspect(self, address: Address) -> bool:
        return self.suspects.for_address(address, self.known_nodes.node_at(address)) is not None

    def is_unverified(self, address: Address) -> bool:
        """Whether the address is a learned one that has never answered."""
        return not self.known_nodes.is_seed(address) and self.suspects.contact(address).node_id is None

    def probe_interval_s(self, address: Address) -> float:
        return SLOW_PROBE_INTERVAL_S if self.is_unverified(address) else PROBE_INTERVAL_S

    async def connect(
        self, addresses: Sequence[Address], connect_s: float, *, allow_unhealthy: bool
    ) -> Connection | Errors:
        """Logs in at the first healthy node that answers. With `takes_sick`, else at a sick one."""
        errors: Errors = {}
        while left := [address for address in addresses if address not in errors]:
            connection = await self._race(left, connect_s, allow_unhealthy, errors)
            if connection is None:
                break

            error = await self._log_in(connection)
            if error is None:
                return connection

            # A probe does not log in, so it would end this suspicion at once.
            self.suspects.add(connection.address, None, "unreachable", SLOW_PROBE_INTERVAL_S)

            # The other nodes would refuse the secret too. But a learned address may lead to another
            # cluster by now, so its refusal is not final.
            if error.detail == "wrong_secret" and self.known_nodes.is_seed(connection.address):
                return {connection.address: error}
            errors[connection.address] = error
        return errors

    async def _race(
        self, addresses: list[Address], connect_s: float, allow_unhealthy: bool, errors: Errors
    ) -> Connection | None:
        """A dial has to be answered to win, since the kernel of a paused node still accepts it."""
        answered: list[Connection] = []
        dials: dict[Address, asyncio.Task[None]] = {}

        async def dial(address: Address) -> None:
            is_spare = len(addresses) > 1 and not self.known_nodes.is_seed(address)
            limit_s = min(connect_s, BRIEF_CONNECT_S) if is_spare else connect_s
            result = await self.handshake(address, limit_s, self._call_s)
            if isinstance(result, NaradError):
                errors[address] = result
            else:
                answered.append(result)

        waiting = list(addresses)
        try:
            while waiting or dials:
                if waiting:
                    address = waiting.pop(0)
                    dials[address] = spawn(dial(address))

                ended, _ = await asyncio.wait(dials.values(), timeout=NEXT_DIAL_S, return_when=asyncio.FIRST_COMPLETED)

                # A dial puts the failures that it expects into `errors`. This raises any other.
                for task in ended:
                    task.result()
                dials = {address: task for address, task in dials.items() if task not in ended}

                for at, connection in enumerate(answered):
                    if not self.suspects.for_node(connection.node_id):
                        return answered.pop(at)

                # Only sick nodes have answered, if any. One is taken unless a healthy node may
                # still answer. Dials that were silent for this whole wait are not counted on.
                candidates = [*waiting, *dials] if ended else waiting
                if answered and allow_unhealthy and all(map(self.is_suspect, candidates)):
                    return answered.pop(0)
            return None
        finally:
            # The winner has been taken out of `answered`, so this closes only the others.
            for task in dials.values():
                task.cancel()
            for connection in answered:
                connection.close()

    async def handshake(self, address: Address, connect_s: float, answer_s: float) -> Connection | NaradError:
        """A connection whose node has said who it is. No secret is sent."""
        self.suspects.note_request(address)
        tls = None
        node_id = None
        cause: Cause = "unreachable"

        async def greet_at(entry: object) -> Connection:
            stream = await with_timeout(connect_s, open_stream(entry, tls))
            connection = Connection(Transport(*stream), address, login)
            try:
                if stranger := await with_timeout(answer_s, connection.handshake(self.known_nodes)):
                    raise stranger
                return connection
            except BaseException:
                # This includes the cancellation of a dial that has lost its race.
                connection.close()
                raise

        try:
            tls, login = load(self._credentials)
            connection = await _first_greeted(await with_timeout(connect_s, resolve_host(*address)), greet_at)
            self.suspects.note_answer(address, connection.node_id, connection.initial_condition)
            return connection
        except NaradError as refusal:
            error = refusal
        except _FAILURES as failure:
            error = certificate_error(format_address(address), _why(failure), tls) or _dial_error(address, failure)

            # The failure counts against the node that last answered at this address.
            node_id = self.suspects.contact(address).node_id
            if isinstance(failure, asyncio.TimeoutError):
                cause = "silent"

        self.suspects.add(address, node_id, cause, self.probe_interval_s(address))
        return error

    async def _log_in(self, connection: Connection) -> NaradError | None:
        """Closes the connection unless the login succeeds, also if the caller is cancelled."""
        with contextlib.ExitStack() as unless_logged_in:
            unless_logged_in.callback(connection.close)
            try:
                error = await with_timeout(self._call_s, connection.log_in())
            except _FAILURES as failure:
                return _dial_error(connection.address, failure)

            if error is None:
                unless_logged_in.pop_all()
            return error


async def _first_greeted(entries: list[Any], handshake: Callable[[Any], Coroutine[Any, Any, Connection]]) -> Connection:
    """Tries the addresses of one name with overlap, so that a silent one does not hide the rest."""
    if len(entries) == 1:
        return await handshake(entries[0])

    dials: set[asyncio.Task[Connection]] = set()
    failures: list[BaseException] = []
    try:
        while entries or dials:
            if entries:
                dials.add(spawn(handshake(entries.pop(0))))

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
    return error_text(failure) or (NO_ANSWER if isinstance(failure, asyncio.TimeoutError) else CLOSED)


def _dial_error(address: Address, failure: BaseException) -> NaradError:
    server = format_address(address)
    if isinstance(failure, Unimplemented):
        return NaradError("unsupported", f"{server} is too old for logins", "upgrade it")
    return NaradError("unavailable", f"{server}: {_why(failure)}")
