"""`narad import` from a mock of the Go Narad into a real cluster."""

import base64
import json
import os
import signal
import socket
import threading
from collections.abc import Iterator
from subprocess import PIPE, Popen
from typing import Any

import pytest

from go_narad import PASSWORD, USER, GoNarad, Record, Topic
from nodes import PATIENCE_S, Node, until


@pytest.fixture
def go() -> Iterator[GoNarad]:
    with GoNarad() as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        yield server
        server.released.set()
        server.shutdown()


def start(node: Node, go: GoNarad, *args: str, password: str = PASSWORD, url: str = "") -> Popen[str]:
    command = [os.environ["NARAD"], "--json", "import", "--from", url or go.url, "--from-user", USER]
    command += ["--state", f"{min(go.topics)}.json", *args]
    env = {**node.env, "NARAD_FROM_PASSWORD": password}
    return Popen(command, cwd=node.directory, env=env, stdout=PIPE, stderr=PIPE, text=True)


def imported(node: Node, go: GoNarad, *args: str) -> Any:
    process = start(node, go, *args)
    out, errors = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, out + errors
    return json.loads(out)


def arrived(node: Node, name: str, count: int, partition: int = 0) -> list[Any]:
    until(lambda: node.stored(f"/v1/topics/{name}") >= count)
    return node.read(f"/v1/topics/{name}", partition)


def raw(record: Any, field: str) -> bytes:
    return base64.b64decode(record[field]) if f"{field}_encoding" in record else record[field].encode()


def test_settings_payloads_and_gaps(node: Node, go: GoNarad, name: str) -> None:
    payloads = [b'{"a": 1.50}', 'tëxt "\n'.encode(), bytes(range(256)), b"null", b"\1" * 500_000]
    records = {10 + 2 * n: Record(payload) for n, payload in enumerate(payloads)}
    settings = {"retention_ms": 7_200_000, "visibility_timeout_ms": 5_000, "max_in_flight_per_partition": 9}
    go.topics[name] = Topic([{0: Record(b'"old"', "", timestamp=1)}, {}, records], settings)
    go.unavailable_once = {12}
    assert imported(node, go) == {"topics": 1, "records": 6, "gone": 4, "attach": []}
    assert node.get(f"/v1/topics/{name}").items() >= settings.items()
    here = [(one["key"], raw(one, "payload"), one["timestamp"]) for one in arrived(node, name, 6, partition=2)]
    assert here == [("k", one.payload, one.timestamp) for one in records.values()]
    assert [(one.get("key"), one["payload"]) for one in arrived(node, name, 6)] == [(None, "old")]


def test_keys_in_go_quoting(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = Topic([{0: Record(b"a", r'"ü\x01\xff\a\v\U000e0001\u00a0\"\\x"')}])
    imported(node, go)
    assert raw(arrived(node, name, 1)[0], "key") == "ü".encode() + b"\x01\xff" + '\a\v\U000e0001\u00a0"\\x'.encode()


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_it_goes_on_where_it_stopped(node: Node, go: GoNarad, name: str, how: signal.Signals) -> None:
    records = {n: Record(b"%d" % n) for n in range(200)}
    go.topics[name], go.stall_at = Topic([records]), 150
    process = start(node, go)
    assert go.stalled.wait(PATIENCE_S)
    process.send_signal(how)
    process.communicate(timeout=PATIENCE_S)
    assert process.returncode != 0
    go.released.set()
    assert 0 < imported(node, go)["records"] < 200
    records[200] = Record(b"200")
    assert imported(node, go)["records"] == 1
    assert sorted(int(one["payload"]) for one in arrived(node, name, 201)) == list(range(201))


def test_a_child_is_attached_afterwards(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = Topic([{0: Record(b"a")}])
    go.topics[f"{name}-late"] = Topic([{0: Record(b"a")}], {"parent": name, "fanout_delay_ms": 60_000})
    assert imported(node, go, "--no-records", name).items() >= {"topics": 1, "records": 0}.items()
    [command] = imported(node, go)["attach"]
    assert len(arrived(node, f"{name}-late", 1)) == 1
    node.narad(*command.split()[1:])
    assert node.get(f"/v1/topics/{name}-late").items() >= {"role": "child", "fanout_delay_ms": 60_000}.items()


def test_a_wrong_password_is_explained(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = Topic([{}])
    process = start(node, go, password="mistyped")
    said = "".join(process.communicate(timeout=PATIENCE_S))
    assert process.returncode == 1
    assert "401" in said and "NARAD_FROM_PASSWORD" in said and "mistyped" not in said


def test_https_to_a_server_that_hangs_up_is_an_error(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = Topic([{}])
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        process = start(node, go, url=f"https://127.0.0.1:{server.getsockname()[1]}")
        with server.accept()[0] as client:
            assert client.recv(1) == b"\x16"  # a TLS handshake
    process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 1
