"""Relays before the nodes, which hold or delay bytes and count the names that pass.

Each node advertises its relay, so the addresses that clients learn lead through it too. Held bytes
arrive later, as they do with TCP when a link comes back. Nothing here needs root.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
import struct
import time
from collections import Counter
from functools import partial

HOST = "127.0.0.1"
HTTP_PORT_OFFSET = 2
#: The source of each connection that no node has made.
CLIENT = "client"
#: The names of jobs and topics, which are in clear text on both RPC and HTTP.
NAME = re.compile(rb"job\d+-[a-z]+-\d+-end|outage\d+-jobs")
NAME_MAX_BYTES = 64
CHUNK_BYTES = 16_384
#: A delayed link loses one of so many chunks.
LOSS_INTERVAL = 50
#: Early, so that each connection in use meets a loss.
FIRST_LOSS = 5
#: Beyond a probe's timeout, so that a loss can raise a false alarm.
RESEND_S = 1.0
#: From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST = 1
NETLINK_HEADER = struct.Struct("=IHHII")
INODE_OFFSET_BYTES = NETLINK_HEADER.size + 68


class Network:
    def __init__(self) -> None:
        #: The process of each node.
        self.pids: dict[str, int] = {}
        #: How often clients and nodes have named something, by node, "calls" or "answers", and name.
        self.seen: Counter[tuple[str, str, str]] = Counter()
        #: The names that were last read together with each name.
        self.companions: dict[str, list[str]] = {}
        self._servers: dict[int, asyncio.AbstractServer] = {}
        self._rpc_ports: set[int] = set()
        self._links: set[Link] = set()
        self.heal()

    def heal(self) -> None:
        #: The pairs of source and target between which all bytes are held.
        self.cuts: set[tuple[str, str]] = set()
        #: A client's connection to n1 that carries such a job holds its "calls" or its "answers".
        self.traps: dict[str, str] = {}
        self.delay_s = 0.0
        self.upload_bytes_per_s = float("inf")
        for link in self._links:
            link.trapped.clear()

    def has_delivered(self, moment: float) -> bool:
        """Whether all that was read before that moment has been passed on."""
        return all(read > moment for link in self._links for read in link.waiting)

    async def listen(self, target: str, port: int, node_port: int) -> None:
        self._rpc_ports.add(node_port)
        for offset in 0, HTTP_PORT_OFFSET:
            serve = partial(self._serve, target, node_port + offset)
            self._servers[port + offset] = await asyncio.start_server(serve, HOST, port + offset)

    def refuse(self, port: int) -> None:
        for offset in 0, HTTP_PORT_OFFSET:
            self._servers[port + offset].close()

    async def _serve(self, target: str, port: int, calls: asyncio.StreamReader, caller: asyncio.StreamWriter) -> None:
        is_rpc = port in self._rpc_ports
        link = Link(self, self._source_of(caller) if is_rpc else CLIENT, target)
        self._links.add(link)

        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(caller):
            answers, node = await asyncio.open_connection(HOST, port)
            with contextlib.closing(node):
                await asyncio.gather(link.carry("calls", calls, node), link.carry("answers", answers, caller))
        self._links.remove(link)

    def _source_of(self, caller: asyncio.StreamWriter) -> str:
        """Peers and clients call the same port from the same host, so only the socket's owner tells."""
        ports = [caller.get_extra_info(end)[1] for end in ("peername", "sockname")]
        file = f"socket:[{inode_of(*ports)}]"
        return next((node for node, pid in self.pids.items() if file in open_files(pid)), CLIENT)


def inode_of(local_port: int, remote_port: int) -> int:
    """The inode of the socket at `local_port`, or 0 if it is closed.

    Reading /proc/net/tcp takes several milliseconds, during which the relays pass nothing. On a
    busy machine the callers then time out and dial again, faster than the relays can accept them.
    """
    host = socket.inet_aton(HOST)
    any_state = any_cookie = -1
    request = struct.pack("=BBxxi", socket.AF_INET, socket.IPPROTO_TCP, any_state)
    request += struct.pack("!HH16s16s4xq", local_port, remote_port, host, host, any_cookie)
    header = NETLINK_HEADER.pack(NETLINK_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0)

    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        answer = kernel.recv(4_096)

    _, kind, *_ = NETLINK_HEADER.unpack_from(answer)
    if kind != SOCK_DIAG_BY_FAMILY:
        return 0
    return struct.unpack_from("=I", answer, INODE_OFFSET_BYTES)[0]


def open_files(pid: int) -> set[str]:
    files = set()
    with contextlib.suppress(FileNotFoundError):  # the node was killed
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError):  # it has just been closed
                files.add(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    return files


class Link:
    """One connection through a relay."""

    def __init__(self, network: Network, source: str, target: str) -> None:
        self._network = network
        self._target = target
        self._chunk_count = 0
        self.source = source
        #: The directions that a trap holds.
        self.trapped: set[str] = set()
        #: When each chunk that is not yet passed on was read.
        self.waiting: list[float] = []

    async def carry(self, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Reading goes on during a fault, which shows what a client sends to a silent node.
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        await asyncio.gather(self._read(direction, reader, chunks), self._write(direction, chunks, writer))

    async def _read(self, direction: str, reader: asyncio.StreamReader, chunks: asyncio.Queue) -> None:
        tail = b""
        with contextlib.suppress(OSError):
            while chunk := await reader.read(CHUNK_BYTES):
                self._enqueue(chunks, chunk)
                if self.source != CLIENT:
                    continue

                self._note_names(direction, tail, chunk)
                tail = (tail + chunk)[-NAME_MAX_BYTES:]
                if direction == "calls":
                    await asyncio.sleep(len(chunk) / self._network.upload_bytes_per_s)
        self._enqueue(chunks, b"")

    def _enqueue(self, chunks: asyncio.Queue, chunk: bytes) -> None:
        self.waiting.append(time.monotonic())
        chunks.put_nowait((self.waiting[-1], chunk))

    def _note_names(self, direction: str, tail: bytes, chunk: bytes) -> None:
        names = [found[0].decode() for found in NAME.finditer(tail + chunk) if found.end() > len(tail)]
        for name in names:
            self._network.seen[self._target, direction, name] += 1
            self._network.companions[name] = names
            if self._target == "n1":
                self.trapped.update(held for group, held in self._network.traps.items() if f"-{group}-" in name)

    def _next_delay_s(self) -> float:
        if self.source != CLIENT or not self._network.delay_s:
            return 0

        self._chunk_count += 1
        is_lost = self._chunk_count % LOSS_INTERVAL == FIRST_LOSS
        return RESEND_S if is_lost else self._network.delay_s

    async def _write(self, direction: str, chunks: asyncio.Queue, writer: asyncio.StreamWriter) -> None:
        while True:
            read, chunk = await chunks.get()
            if delay_s := self._next_delay_s():
                await asyncio.sleep(read + delay_s - time.monotonic())
            while direction in self.trapped or (self.source, self._target) in self._network.cuts:
                await asyncio.sleep(0.05)

            self.waiting.remove(read)
            if not chunk:
                return writer.close()
            if not writer.is_closing():
                writer.write(chunk)
