"""A mock of the Go Narad's reading routes."""

import base64
import json
import threading
import time
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

USER, PASSWORD = "admin", "the old password"


@dataclass
class Record:
    payload: bytes
    # As it stands in the answer. The Go Narad quotes keys by Go's rules, which are not always JSON's.
    quoted_key: str = '"k"'
    timestamp: int = field(default_factory=lambda: int(time.time()) - 600)

    def payload_fields(self) -> str:
        try:
            text = self.payload.decode()
            json.loads(text)
        except UnicodeDecodeError:
            return f'"payload":"{base64.b64encode(self.payload).decode()}","payload_encoding":"base64"'
        except json.JSONDecodeError:
            text = json.dumps(text)
        return f'"payload":{text}'


@dataclass
class Topic:
    # By partition and offset. An offset that is missing has aged out or is unreadable.
    partitions: list[dict[int, Record]]
    settings: dict[str, Any] = field(default_factory=dict)

    def stats(self, index: int) -> dict[str, int]:
        offsets = self.partitions[index]
        end = max(offsets, default=-1) + 1
        return {"index": index, "oldest_offset": min(offsets, default=0), "next_offset": end, "high_watermark": end}


class GoNarad(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.topics: dict[str, Topic] = {}
        self.unavailable_once: set[int] = set()
        self.stall_at: int | None = None
        self.stalled, self.released = threading.Event(), threading.Event()

    def describe(self, name: str) -> dict[str, Any]:
        topic = self.topics[name]
        return {"name": name, "partitions": len(topic.partitions), "retention_ms": 604_800_000, **topic.settings}

    def answer(self, path: str, query: dict[str, str]) -> tuple[int, str]:
        match path.split("/")[1:]:
            case ["v1", "topics"]:
                # One topic a page, so that paging is needed.
                name, *more = sorted(name for name in self.topics if name > query.get("page_token", ""))
                return 200, json.dumps({"topics": [self.describe(name)], "next_page_token": name if more else ""})
            case ["v1", "topics", name] if topic := self.topics.get(name):
                stats = [topic.stats(index) for index in range(len(topic.partitions))]
                return 200, json.dumps({**self.describe(name), "partition_stats": stats})
            case ["v1", "topics", name, "consume"]:
                return self.replay(name, int(query["partition"]), int(query["offset"]))
        return 404, '{"error":"not found"}'

    def replay(self, name: str, index: int, offset: int) -> tuple[int, str]:
        if offset == self.stall_at:
            self.stalled.set()
            self.released.wait()
        if offset in self.unavailable_once:
            self.unavailable_once.remove(offset)
            return 503, '{"error":"the owner is away"}'
        if offset >= self.topics[name].stats(index)["high_watermark"]:
            return 204, ""
        if not (record := self.topics[name].partitions[index].get(offset)):
            return 410, '{"error":"gone"}'
        place = f'"topic":"{name}","partition":{index},"offset":{offset}'
        key = record.quoted_key and f'"key":{record.quoted_key},'
        return 200, f'{{{place},{key}{record.payload_fields()},"timestamp":{record.timestamp}}}'


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: GoNarad

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        status, body = 401, '{"error":"no login"}'
        if self.headers["Authorization"] == "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode():
            status, body = self.server.answer(url.path, dict(parse_qsl(url.query)))
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())
