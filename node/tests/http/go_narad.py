"""A mock of the Go Narad's reading routes."""

import base64
import json
import re
import threading
import time
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

USER, PASSWORD = "admin", "the old password"


def escaped(text: bytes) -> bytes:
    """What Go's JSON encoder escapes beyond the standard."""
    for special in "<>&\u2028\u2029":
        text = text.replace(special.encode(), b"\\u%04x" % ord(special))
    return text


def compacted(text: bytes) -> bytes:
    return re.sub(rb'("(?:[^"\\]|\\.)*")|\s', lambda match: match[1] or b"", text)


def is_json(text: bytes) -> bool:
    try:
        json.loads(text.decode(errors="replace"))
    except ValueError:
        return False
    return True


@dataclass
class Record:
    payload: bytes
    # As it stands in the answer. The Go Narad quotes keys by Go's rules, which are not always JSON's.
    quoted_key: str = '"k"'
    timestamp: int = field(default_factory=lambda: int(time.time()) - 600)
    # More fields at the end of the answer, each after a comma.
    trailer: bytes = b""

    def payload_field(self) -> bytes:
        if is_json(self.payload):
            return self.payload
        try:
            return escaped(json.dumps(self.payload.decode(), ensure_ascii=False).encode())
        except UnicodeDecodeError:
            return b'"%s","payload_encoding":"base64"' % base64.b64encode(self.payload)


@dataclass
class Topic:
    # By partition and offset. An offset that is missing has aged out or is unreadable.
    partitions: list[dict[int, Record]]
    settings: dict[str, Any] = field(default_factory=dict)
    # Of all its partitions.
    owner: str = "g1"
    # The partitions without an owner, which releases from 3.1 on describe with zeros.
    unavailable: set[int] = field(default_factory=set)

    def stats(self, index: int) -> dict[str, Any]:
        if index in self.unavailable:
            return {"index": index, "oldest_offset": 0, "high_watermark": 0, "status": "owner_unavailable"}

        offsets = self.partitions[index]
        oldest, end = min(offsets, default=0), max(offsets, default=-1) + 1
        status = {"status": "ok"} if self.unavailable else {}
        return {"index": index, "oldest_offset": oldest, "high_watermark": end, "owner_node": self.owner, **status}


class GoNarad(ThreadingHTTPServer):
    """One node. The nodes of a cluster share `topics` and `members`."""

    request_queue_size = 64

    def __init__(self, name: str = "g1") -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.name, self.url = name, f"http://127.0.0.1:{self.server_port}"
        self.topics: dict[str, Topic] = {}
        self.members = {name: f"127.0.0.1:{self.server_port}"}
        self.logins = 0
        self.asked: set[str] = set()
        # By path: a status and a body that replace the usual ones.
        self.replaced: dict[str, tuple[int, Any]] = {}
        self.unavailable_once: set[int] = set()
        self.failing: set[int] = set()
        self.stall_at: int | None = None
        self.stalled, self.released = threading.Event(), threading.Event()

    def describe(self, name: str) -> dict[str, Any]:
        topic = self.topics[name]
        return {"name": name, "partitions": len(topic.partitions), "retention_ms": 604_800_000, **topic.settings}

    def answer(self, path: str, query: dict[str, str]) -> tuple[int, Any]:
        if path in self.replaced:
            return self.replaced[path]

        match path.split("/")[1:]:
            case ["v1", "cluster", "members"]:
                return 200, {"members": [{"id": name, "addr": addr} for name, addr in self.members.items()]}
            case ["v1", "topics"]:
                # One topic a page, so that paging is needed.
                name, *more = sorted(name for name in self.topics if name > query.get("page_token", ""))
                return 200, {"topics": [self.describe(name)], "next_page_token": name if more else ""}
            case ["v1", "topics", name] if topic := self.topics.get(name):
                stats = [topic.stats(index) for index in range(len(topic.partitions))]
                return 200, {**self.describe(name), "partition_stats": stats or None}
            case ["v1", "topics", name, "consume"]:
                return self.replay(name, int(query["partition"]), int(query["offset"]))
        return 404, {"error": "not found"}

    def replay(self, name: str, index: int, offset: int) -> tuple[int, Any]:
        if offset == self.stall_at:
            self.stalled.set()
            self.released.wait()
        if offset in self.unavailable_once:
            self.unavailable_once.remove(offset)
            return 503, {"error": "the owner is away"}
        topic = self.topics[name]
        if offset > max(topic.partitions[index], default=-1):
            return 204, b""
        if not (record := topic.partitions[index].get(offset)):
            return 410, {"error": "gone"}
        if offset in self.failing:
            return 500, {"error": "internal"}
        key = record.quoted_key and f'"key":{record.quoted_key},'
        head = f'{{"topic":"{name}","partition":{index},"offset":{offset},{key}"payload":'
        body = b'%s%s,"timestamp":%d%s}\n' % (head.encode(), record.payload_field(), record.timestamp, record.trailer)
        if topic.owner == self.name:
            return 200, body
        # An answer for another node goes through Go's JSON encoder.
        return (200, escaped(compacted(body))) if is_json(body) else (500, {"error": "encode response failed"})


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: GoNarad

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self.server.asked.add(url.path)
        status, body = 401, {"error": "no login"}
        if self.headers["Authorization"] == "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode():
            self.server.logins += 1
            status, body = self.server.answer(url.path, dict(parse_qsl(url.query)))
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response_only(status)
        if status == 302:
            self.send_header("Location", "/login")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)
