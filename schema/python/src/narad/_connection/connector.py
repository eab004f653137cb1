"""Opens connections: to one address, or to the first of several that answers.

A *dial* opens a connection and does the *handshake*, in which the node says who it is and whether
it is healthy. Trying addresses one after another would cost a whole timeout for each silent node.
Trying all at once would make every client connect to every node. So dials overlap: the next one
starts when one has ended without a healthy node, or after `NEXT_DIAL_S`. The client logs in only at
the winner.

An address is a *seed* if the user has named it, and *discovered* if the cluster has. A client
behind a proxy may never be able to reach a discovered address. A *suspect* is an address or a node
that the client avoids until it has answered as healthy.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from .._credentials import Credentials, certificate_error, load
from .._errors import NaradError
from .._protocol.session import MALFORMED, Failure, error_text
from .connection import Connection
from .known_nodes import Address, KnownNodes, format_address
from .stream import CLOSED, open_stream, resolve_host
from .suspects import PROBE_INTERVAL_S, SLOW_PROBE_INTERVAL_S, Cause, Suspects
from .transport import Transport
from .waiting import NO_ANSWER, spawn, with_timeout

#: How long a dial is waited for before the next one starts beside it.
NEXT_DIAL_S = 0.25
#: The timeout for TCP and TLS together. It allows for two lost SYNs.
CONNECT_S = 5.0
#: The timeout where an answer is unlikely: at a suspect, or at a discovered address behind a proxy.
BRIEF_CONNECT_S = 1.5

_FAILURES = (OSError, asyncio.TimeoutError, Failure, *MALFORMED)

Errors = dict[Address, NaradError]


class Connector:
    """Opens connections, and records each success and failure in `suspects`.

    All event loops of a client share one connector.
    """

    def __init__(self, known_nodes: KnownNodes, suspects: Suspects, credentials: Credentials, call_s: float) -> None:
        self.known_nodes = known_nodes
        self.suspects = suspects
        self._credentials = credentials
        self._call_s = call_s

    def is_suspect(self, address: Address) -> bool:
        """Returns whether this address, or the node that is expected there, is a suspect."""
        return self.suspects.for_address(address, self.known_nodes.node_at(address)) is not None

    def is_unverified(self, address: Address) -> bool:
        """Returns whether this is a discovered address at which no node has ever answered."""
        return not self.known_nodes.is_seed(address) and self.suspects.contact(address).node_id is None

    def probe_interval_s(self, address: Address) -> float:
        """Returns the least time between two probes of this address."""
        return SLOW_PROBE_INTERVAL_S if self.is_unverified(address) else PROBE_INTERVAL_S

    async def connect(
        self, addresses: Sequence[Address], connect_s: float, *, allow_unhealthy: bool
    ) -> Connection | Errors:
        """Logs in at the first healthy node that answers.

        Returns that connection, or else the errors of the addresses that have failed. If a seed
        refuses the secret, that is the only error. With `allow_unhealthy`, an unhealthy node is
        taken if no healthy one answers. Without it, such a node is passed over and has no error.
        """
        errors: Errors = {}
        while True:
            untried = [address for address in addresses if address not in errors]
            if not untried:
                return errors

            connection = await self._race(untried, connect_s, allow_unhealthy, errors)
            if connection is None:
                return errors

            error = await self._log_in(connection)
            if error is None:
                return connection

            # A failed login counts only against the address. The next probe is put off, since it
            # does not log in and would end this suspicion at once.
            self.suspects.add(connection.address, node_id=None, cause="unreachable", probe_in_s=SLOW_PROBE_INTERVAL_S)

            # The other nodes would refuse the secret too. But a discovered address may lead to
            # another cluster by now, so its refusal is not final.
            if error.detail == "wrong_secret" and self.known_nodes.is_seed(connection.address):
                return {connection.address: error}
            errors[connection.address] = error

    async def _race(
        self, addresses: list[Address], connect_s: float, allow_unhealthy: bool, errors: Errors
    ) -> Connection | None:
        """Dials the addresses with overlap, and returns the first healthy connection, or None.

        With `allow_unhealthy`, an unhealthy one is better than none. The error of each failed dial
        is added to `errors`. A dial wins only once its handshake is answered, since the kernel of a
        paused node still accepts connections.
        """
        answered: list[Connection] = []
        dials: dict[Address, asyncio.Task[None]] = {}

        async def dial(address: Address) -> None:
            """Dials one address, and adds the outcome to `answered` or `errors`."""
            limit_s = connect_s
            if len(addresses) > 1 and not self.known_nodes.is_seed(address):
                limit_s = min(connect_s, BRIEF_CONNECT_S)

            result = await self.dial(address, connect_s=limit_s, answer_s=self._call_s)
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

                for index, connection in enumerate(answered):
                    if not self.suspects.for_node(connection.node_id):
                        return answered.pop(index)

                # Only unhealthy nodes have answered, if any. One is taken unless a healthy node may
                # still answer. Dials that were silent for this whole wait are not counted on.
                may_still_answer = [*waiting, *dials] if ended else waiting
                if answered and allow_unhealthy and all(map(self.is_suspect, may_still_answer)):
                    return answered.pop(0)
            return None
        finally:
            # The winner has been taken out of `answered`, so this closes only the others.
            for task in dials.values():
                task.cancel()
            for connection in answered:
                connection.close()

    async def dial(self, address: Address, connect_s: float, answer_s: float) -> Connection | NaradError:
        """Opens a connection and does the handshake, without sending a secret.

        The lookup of the name and the connect may each take `connect_s`, and the handshake
        `answer_s`. If the dial fails, the address becomes a suspect. An unhealthy node becomes one
        too, but its connection is returned. A healthy answer ends a suspicion.
        """
        self.suspects.note_request(address)
        tls = None
        blamed_node_id = None
        cause: Cause = "unreachable"

        try:
            tls, login = load(self._credentials)
            entries = await with_timeout(connect_s, resolve_host(*address))
            dial_entry = partial(self._dial_entry, address, tls, login, connect_s, answer_s)
            connection = await _dial_first(entries, dial_entry)

            self.suspects.note_answer(address, connection.node_id, connection.initial_condition)
            return connection
        except NaradError as refusal:  # unusable credentials, an old node, or one of another cluster
            error = refusal
            if refusal.code == "unsupported":
                cause = "too_old"
        except _FAILURES as failure:
            bad_certificate = certificate_error(format_address(address), _failure_text(failure), tls)
            error = bad_certificate or _dial_error(address, failure)

            # The failure counts against the node that last answered at this address.
            blamed_node_id = self.suspects.contact(address).node_id
            if isinstance(failure, asyncio.TimeoutError):
                cause = "silent"

        self.suspects.add(address, blamed_node_id, cause, self.probe_interval_s(address))
        return error

    async def _dial_entry(
        self,
        address: Address,
        tls: ssl.SSLContext | None,
        login: tuple[str, str] | None,
        connect_s: float,
        answer_s: float,
        entry: object,
    ) -> Connection:
        """Connects to one `getaddrinfo` entry of `address`, and does the handshake.

        Raises if either fails, and a `NaradError` if the node is too old or not of our cluster.
        """
        sock, tls_state = await with_timeout(connect_s, open_stream(entry, tls))
        connection = Connection(Transport(sock, tls_state), address, login)

        try:
            refusal = await with_timeout(answer_s, connection.handshake(self.known_nodes))
            if refusal:
                raise refusal
            return connection
        except BaseException:
            # This includes the cancellation of a dial that has lost its race.
            connection.close()
            raise

    async def _log_in(self, connection: Connection) -> NaradError | None:
        """Logs in on the connection, and returns the error if that fails.

        The connection is closed unless the login succeeds, also if the caller is cancelled.
        """
        with contextlib.ExitStack() as unless_logged_in:
            unless_logged_in.callback(connection.close)
            try:
                error = await with_timeout(self._call_s, connection.log_in())
            except _FAILURES as failure:
                return _dial_error(connection.address, failure)

            if error is None:
                unless_logged_in.pop_all()
            return error


async def _dial_first(entries: list[Any], dial_entry: Callable[[Any], Coroutine[Any, Any, Connection]]) -> Connection:
    """Dials the IP addresses of one host name, and returns the first connection that succeeds.

    The dials overlap, so that a silent address does not hide the others. If all fail, one of their
    exceptions is raised.
    """
    if len(entries) == 1:
        return await dial_entry(entries[0])

    dials: set[asyncio.Task[Connection]] = set()
    failures: list[BaseException] = []
    try:
        while entries or dials:
            if entries:
                entry = entries.pop(0)
                dials.add(spawn(dial_entry(entry)))

            ended, _ = await asyncio.wait(dials, timeout=NEXT_DIAL_S, return_when=asyncio.FIRST_COMPLETED)
            for dial in ended:
                dials.remove(dial)
                failure = dial.exception()
                if failure is None:
                    return dial.result()
                failures.append(failure)
    finally:
        for dial in dials:
            _discard_dial(dial)

    # A node's refusal, as of a certificate, tells more than an address where no node listens.
    for failure in failures:
        if isinstance(failure, (ssl.SSLError, Failure, NaradError)):
            raise failure
    raise failures[0]


def _discard_dial(dial: asyncio.Task[Connection]) -> None:
    """Cancels a dial that is not needed, or closes its connection if it has succeeded."""
    if not dial.done():
        dial.cancel()
    elif not dial.cancelled() and not dial.exception():
        dial.result().close()


def _failure_text(failure: BaseException) -> str:
    """Returns the text of a failure, or a description if it has no text."""
    text = error_text(failure)
    if text:
        return text
    return NO_ANSWER if isinstance(failure, asyncio.TimeoutError) else CLOSED


def _dial_error(address: Address, failure: BaseException) -> NaradError:
    """Returns the error that the caller gets for a failed dial or login."""
    return NaradError("unavailable", f"{format_address(address)}: {_failure_text(failure)}")
