"""`narad import` from a mock of the Go Narad into a real cluster."""

import base64
import json
import os
import signal
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest

from go_narad import PASSWORD, USER, GoNarad, Record, Topic
from nodes import PATIENCE_S, Node, until

JSON = b'{"u": "a<b&c"}\n'
BINARY_KEY = r'"\x00"'


@contextmanager
def serving(server: GoNarad) -> Iterator[GoNarad]:
    with server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        yield server
        server.released.set()
        server.shutdown()


@pytest.fixture
def go() -> Iterator[GoNarad]:
    with serving(GoNarad()) as server:
        yield server


@pytest.fixture
def g2(go: GoNarad) -> Iterator[GoNarad]:
    """A second node of the same cluster."""
    with serving(GoNarad("g2")) as server:
        go.members |= server.members
        server.topics, server.members = go.topics, go.members
        yield server


def start(node: Node, go: GoNarad, *args: str, password: str = PASSWORD, url: str = "", **env: str) -> Popen[str]:
    command = [os.environ["NARAD"], "--json", "import", "--from", url or go.url, "--from-user", USER]
    command += ["--state", f"{max(go.topics)}.json", *args]
    env = {**node.env, "NARAD_FROM_PASSWORD": password, **env}
    return Popen(command, cwd=node.directory, env=env, stdout=PIPE, stderr=PIPE, text=True)


def imported(node: Node, go: GoNarad, *args: str, exit_code: int = 0, **options: str) -> Any:
    process = start(node, go, *args, **options)
    out, errors = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == exit_code, out + errors
    return json.loads(out or errors)


def skipped(node: Node, go: GoNarad, *args: str, **options: str) -> list[Any]:
    return imported(node, go, *args, exit_code=1, **options)["skipped"]


def notes(node: Node, go: GoNarad, *args: str) -> str:
    process = start(node, go, *args)
    out, errors = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, out + errors
    return errors


def one_partition(*payloads: bytes, owner: str = "g1") -> Topic:
    return Topic([dict(enumerate(map(Record, payloads)))], owner=owner)


def arrived(node: Node, name: str, count: int, partition: int = 0) -> list[Any]:
    # A child gets its records after its parent has settled.
    until(lambda: node.stored(f"/v1/topics/{name}") >= count)
    return node.read(f"/v1/topics/{name}", partition)


def raw(record: Any, field: str) -> bytes:
    return base64.b64decode(record[field]) if f"{field}_encoding" in record else record[field].encode()


def payloads(node: Node, name: str, count: int) -> list[bytes]:
    return [raw(one, "payload") for one in arrived(node, name, count)]


def test_settings_payloads_and_gaps(node: Node, go: GoNarad, name: str) -> None:
    sent = [b'{"a": 1.50}', 'tëxt "\n'.encode(), bytes(range(256)), b"null", b"\1" * 500_000]
    records = {10 + 2 * n: Record(payload) for n, payload in enumerate(sent)}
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


def test_payloads_come_byte_for_byte_from_their_owner(node: Node, go: GoNarad, g2: GoNarad, name: str) -> None:
    sent = [JSON, b" 42 ", b"42", b'"42"', b'""', b'"tea"\n', b'"a<b"', b"a<b", rb'"t\u00eb"', rb'"cut \ud83d"']
    sent += [b'{"name":"M\xfcller"}', b'"M\xfc"', b"M\xfc", b'{"a":1,"timestamp":3}', "\b\x7f\u2028".encode()]
    go.topics[name] = one_partition(*sent, owner="g2")
    go.topics[name].partitions[0][0].quoted_key = BINARY_KEY
    imported(node, go)
    assert payloads(node, name, len(sent)) == sent
    assert raw(node.read(f"/v1/topics/{name}")[0], "key") == b"\0"


def test_ambiguous_strings_and_hashing_are_told(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = one_partition(b'"tea"', b"tea", b'"42"')
    _, said = start(node, go).communicate(timeout=PATIENCE_S)
    assert "2 payloads are ambiguous" in said and "keys hash to other partitions" in said
    assert payloads(node, name, 3) == [b"tea", b"tea", b'"42"']
    imported(node, go, "--json-strings", f"{name}={name}-json")
    assert payloads(node, f"{name}-json", 3) == [b'"tea"', b'"tea"', b'"42"']


def test_a_partition_that_moves_is_followed(node: Node, go: GoNarad, g2: GoNarad, name: str) -> None:
    go.topics[name], go.stall_at = one_partition(JSON, JSON), 1
    process = start(node, go)
    assert go.stalled.wait(PATIENCE_S)
    go.topics[name].owner = "g2"
    go.released.set()
    process.communicate(timeout=PATIENCE_S)
    assert payloads(node, name, 2) == [JSON, JSON]


def test_json_waits_for_an_owner_that_cannot_be_reached(node: Node, go: GoNarad, g2: GoNarad, name: str) -> None:
    go.topics[name] = one_partition(b"text", b"binary key", JSON, b"last", owner="g2")
    go.topics[name].partitions[0][1].quoted_key = BINARY_KEY
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        go.members["g2"] = f"127.0.0.1:{closed.getsockname()[1]}"
        for _ in range(2):
            record, rest = skipped(node, go)
            assert (record["offset"], rest["from_offset"]) == (1, 2)
            assert go.members["g2"] in rest["reason"] and "--from-node" in rest["hint"]
        assert imported(node, go, "--from-node", f"g2={g2.url}")["records"] == 3
        assert payloads(node, name, 4) == [b"text", b"binary key", JSON, b"last"]
        go.topics[name].partitions[0][4] = Record(JSON)
        imported(node, go, "--allow-rewritten-json")
    assert payloads(node, name, 5)[4] == rb'{"u":"a\u003cb\u0026c"}'


def test_another_cluster_at_the_owners_address_is_not_read(node: Node, go: GoNarad, g2: GoNarad, name: str) -> None:
    go.topics[name] = one_partition(JSON, owner="g2")
    g2.topics = {name: Topic([{0: Record(b"{}")}], {"created_at": 7}, "g2")}
    assert "another cluster" in skipped(node, go)[0]["reason"]
    assert node.stored(f"/v1/topics/{name}") == 0


def test_records_that_do_not_fit_are_listed_by_every_run(node: Node, go: GoNarad, name: str) -> None:
    largest = b"x" * 2**20
    go.topics[name] = Topic([{0: Record(largest), 1: Record(largest, '"key-1z"'), 2: Record(b"end", timestamp=2**40)}])
    node.create(name, max_record_bytes=1024)
    assert [one["offset"] for one in skipped(node, go)] == [0, 1]
    node.narad("topic", "alter", name, "--max-record-bytes", "1MiB")
    for _ in range(2):
        too_large, keyless = skipped(node, go)
        assert "max_record_bytes" in too_large["reason"] and "its key" in keyless["reason"]
        assert payloads(node, name, 2) == [b"end", largest]
    del go.topics[name].partitions[0][0]
    assert [one["offset"] for one in skipped(node, go)] == [1]


def test_a_refused_topic_stops_no_other(node: Node, go: GoNarad, name: str) -> None:
    dashed, slow, wide = f"-{name}", f"a-{name}", f"b-{name}"
    go.topics = {one: one_partition(b"a") for one in (dashed, slow, wide, name)}
    go.topics[slow].settings = {"visibility_timeout_ms": 86_400_000}
    go.topics[wide].settings = {"max_in_flight_per_partition": 2**40}
    assert [one["topic"] for one in skipped(node, go)] == [dashed, slow, wide]
    assert payloads(node, name, 1) == [b"a"]
    node.create(slow)
    node.create(wide)
    assert imported(node, go, "--", f"{dashed}=c-{name}")["records"] == 1
    assert imported(node, go).items() >= {"topics": 4, "records": 2}.items()


def test_a_topic_made_anew_at_the_source_is_read_from_its_start(node: Node, go: GoNarad, name: str) -> None:
    for created_at in (1, 2):
        go.topics[name] = Topic([{0: Record(b"%d" % created_at)}], {"created_at": created_at})
        imported(node, go)
    assert payloads(node, name, 2) == [b"1", b"2"]


@pytest.mark.parametrize("batch_arrives", [True, False])
def test_a_batch_without_an_answer_is_stored_once(tmp_path: Path, go: GoNarad, name: str, batch_arrives: bool) -> None:
    # Equal records: those of the first batch must not pass for those of the second.
    go.topics[name], go.stall_at = Topic([dict.fromkeys(range(140), Record(b"same"))]), 130
    with Node(tmp_path).running() as node:
        process, state = start(node, go), node.directory / f"{name}.json"
        assert go.stalled.wait(PATIENCE_S)
        assert "another import" in imported(node, go, exit_code=1)["error"]["message"]
        node.pause()
        go.released.set()
        until(lambda: '"sent"' in state.read_text())
        unanswered = state.read_text()
        if not batch_arrives:
            process.kill()
        node.process.send_signal(signal.SIGCONT)
        process.communicate(timeout=PATIENCE_S)
        state.write_text(unanswered)
        before = node.stored(f"/v1/topics/{name}")
        assert imported(node, go)["records"] == 140 - before
        assert node.stored(f"/v1/topics/{name}") == 140


def test_https_trusts_named_authorities_and_keeps_the_login_encrypted(node: Node, secure: Node, name: str) -> None:
    certs, go = secure.directory / "certs", GoNarad()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certs / "node.n1.crt", certs / "node.n1.key")
    go.socket, go.url = tls.wrap_socket(go.socket, server_side=True), go.url.replace("http", "https")
    go.topics[name] = one_partition(JSON)
    with serving(go), serving(GoNarad("g2")) as clear:
        assert "--from-ca" in imported(node, go, exit_code=1)["error"]["hint"]
        imported(node, go, SSL_CERT_FILE=str(certs / "ca.crt"))
        imported(node, go, "--from-ca", str(certs / "ca.crt"))
        imported(node, go, "--certs-dir", str(certs), "--tls", "off")
        imported(node, go, NARAD_CERTS_DIR=str(certs), NARAD_TLS="off")
        go.members |= clear.members
        go.topics[name] = one_partition(JSON, JSON, owner="g2")
        [rest] = skipped(node, go, "--timeout", "2", "--from-ca", str(certs / "ca.crt"))
        assert rest["from_offset"] == 1 and clear.logins == 0


def test_our_own_go_routes_are_a_source_too(node: Node, go: GoNarad, name: str, topic: str) -> None:
    go.topics[name] = Topic([])
    sent = [b"a<b", b'{"a": 1}', b'"42"', b""]
    node.fill(topic, [{"payload": one.decode(), "headers": {"payload": "}"}} for one in sent])
    imported(node, go, f"{name}={name}-copy", "--timeout", "2", url=f"{node.url}/go")
    assert payloads(node, f"{name}-copy", len(sent)) == sent


def test_a_state_is_trusted_only_where_its_records_are(tmp_path: Path, go: GoNarad, name: str) -> None:
    go.topics[name] = one_partition(b"a", b"b")
    with Node(tmp_path).running() as first, Node(tmp_path, "n2").running() as second:
        imported(first, go)
        saved = json.loads((first.directory / f"{name}.json").read_text())
        go.topics[name] = one_partition(b"a", b"b", b"c")
        state = second.directory / f"{name}.json"
        state.write_text(json.dumps(saved))
        assert "another cluster" in imported(second, go, exit_code=1)["error"]["message"]
        assert second.get("/v1/topics")["topics"] == []

        # As after a restore: the same cluster and topic, with fewer records.
        topic = second.create(name)
        second.fill(topic, [{"payload": "a"}])
        del saved["cluster"]
        for field in "next", "partitions":
            [position] = saved[field].values()
            saved[field] = {f"{name}@{second.get(topic)['id']}/0": position}
        state.write_text(json.dumps(saved))
        [refused] = skipped(second, go)
        assert "ends at 1 here" in refused["reason"] and second.stored(topic) == 1
        second.http.delete(topic).raise_for_status()
        assert imported(second, go)["records"] == 3


def test_a_child_that_is_fed_here_gets_no_record_twice(node: Node, go: GoNarad, name: str) -> None:
    child = f"{name}-child"
    go.topics = {name: one_partition(b"a"), child: Topic([{0: Record(b"a")}], {"parent": name})}
    [command] = imported(node, go)["attach"]
    for topic in go.topics:
        arrived(node, topic, 1)
    node.narad(*command.split()[1:])
    until(lambda: node.get(f"/v1/topics/{name}/children")["children"][0]["lag_complete"])
    assert imported(node, go)["records"] == 0
    for topic in go.topics.values():
        topic.partitions[0][1] = Record(b"b")
    report = imported(node, go, exit_code=1)
    assert report["records"] == 1 and f"{name} feeds it here, so 1 record is" in report["skipped"][0]["reason"]
    assert payloads(node, child, 2) == [b"a", b"b"]


def test_a_skipped_record_that_ages_out_is_counted_once(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name], go.failing = one_partition(b"a", b"b"), {0}
    assert skipped(node, go)[0]["offset"] == 0
    del go.topics[name].partitions[0][0]
    assert [imported(node, go)["gone"] for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("made_anew", [False, True])
def test_skipped_records_of_a_deleted_topic_are_listed_once(
    node: Node, go: GoNarad, name: str, made_anew: bool
) -> None:
    deleted, go.failing = f"a-{name}", {0}
    go.topics = {deleted: Topic([{0: Record(b"a")}], {"created_at": 1}), name: Topic([{}])}
    skipped(node, go)
    del go.topics[deleted]
    if made_anew:
        go.topics[deleted] = Topic([{}], {"created_at": 2})
    [lost] = skipped(node, go)
    assert lost["topic"] == deleted and "deleted the topic, with 1 record that" in lost["reason"]
    imported(node, go)


def test_advice_fits_the_cause(node: Node, go: GoNarad, name: str) -> None:
    child = f"{name}-child"
    go.topics = {name: one_partition(b"a", b"b"), child: Topic([{}], {"parent": name, "fanout_delay_ms": 500})}
    assert "Schemas do not come over" in (said := notes(node, go)) and "delay of 500 ms" in said
    [command] = imported(node, go)["attach"]
    node.narad(*command.split()[1:])
    [misspelt] = skipped(node, go, f"{child}x")
    assert f"did you mean {child}?" in misspelt["reason"] and "--from" not in misspelt["hint"]
    del go.topics[name].partitions[0][1]
    [short] = skipped(node, go)
    assert "before the saved position" in short["reason"] and "--from" not in short["hint"]
    report = imported(node, go, f"{name}={name}-x", f"{child}={name}-x", exit_code=1)
    assert report["attach"] == [] and "twice" in report["skipped"][0]["reason"]
    go.topics[child].settings = {}
    assert f"merged into {name}-x" in notes(node, go)


def test_an_unavailable_partition_is_not_empty(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = Topic([{5: Record(b"%d" % index)} for index in range(3)], unavailable={1})
    imported(node, go, "--no-records")

    report = imported(node, go, exit_code=1)
    [left] = report["skipped"]
    assert (report["records"], left["partition"]) == (2, 1) and "owner_unavailable" in left["reason"]

    go.topics[name].unavailable = set()
    assert imported(node, go).items() >= {"records": 1, "gone": 0}.items()
    assert [one["payload"] for one in arrived(node, name, 3, partition=1)] == ["1"]

    # Another --state, as for a source that has lost records, would bring all of them twice.
    go.topics[name].unavailable = {1}
    assert "--state" not in skipped(node, go)[0]["hint"]


def test_an_unavailable_partition_of_a_fed_child_is_not_empty(node: Node, go: GoNarad, name: str) -> None:
    go.topics = {name: Topic([{}]), f"{name}-child": Topic([{0: Record(b"a")}], {"parent": name}, unavailable={0})}
    [command] = imported(node, go, "--no-records")["attach"]
    node.narad(*command.split()[1:])

    assert "owner_unavailable" in skipped(node, go)[0]["reason"]


def test_a_partition_that_loses_its_owner_is_not_read_elsewhere(
    node: Node, go: GoNarad, g2: GoNarad, name: str
) -> None:
    go.topics[name], g2.stall_at = one_partition(JSON, owner="g2"), 0
    process = start(node, go)
    assert g2.stalled.wait(PATIENCE_S)
    go.topics[name].unavailable = {0}
    g2.released.set()
    process.communicate(timeout=PATIENCE_S)

    go.topics[name].unavailable = set()
    imported(node, go)
    assert payloads(node, name, 1) == [JSON]


@pytest.mark.parametrize("trailer", [b"", b',"later":{"payload":[1,"}"]}'])
def test_newer_fields_change_no_payload(node: Node, go: GoNarad, name: str, trailer: bytes) -> None:
    sent = [JSON, b" 42 ", b'"42"', b'""', b'"a<b"', b"a<b", b'"M\xfc"', b"M\xfc", b"a\\", b"},"]
    records = [Record(payload, '"/w==","key_encoding":"base64"', trailer=trailer) for payload in sent]
    records += [Record(b"1", '"ff","key_encoding":"hex"')]
    go.topics[name] = Topic([dict(enumerate(records))])

    assert [one["offset"] for one in skipped(node, go)] == [len(sent)]
    assert payloads(node, name, len(sent)) == sent
    assert {raw(one, "key") for one in node.read(f"/v1/topics/{name}")} == {b"\xff"}


def test_a_remote_child_is_left_out(node: Node, go: GoNarad, name: str) -> None:
    remote = Topic([], {"parent": name, "remote": {"name": "west", "topic": "jobs"}})
    go.topics = {name: one_partition(b"a"), f"{name}-west": remote, "-no-name-here": remote}

    assert imported(node, go) == {"topics": 1, "records": 1, "gone": 0, "attach": []}
    assert any(f"{name}-west" in line and "remote child" in line for line in notes(node, go).splitlines())


def test_a_user_who_may_not_list_members_names_them(node: Node, go: GoNarad, name: str) -> None:
    go.topics[name] = one_partition(JSON)
    go.replaced = {"/v1/cluster/members": (403, {"error": "for admins"})}

    assert "--from-node" in skipped(node, go)[0]["hint"]
    imported(node, go, "--from-node", f"g1={go.url}")
    assert payloads(node, name, 1) == [JSON]


@pytest.mark.parametrize("path", ["/v1/topics", "/v1/topics/{}", "/v1/topics/{}/consume"])
def test_a_proxy_does_not_speak_for_the_source(node: Node, go: GoNarad, name: str, path: str) -> None:
    go.topics[name] = one_partition(b"a")
    page = b"<html>We are back soon.</html>"

    for answer in (200, page), (200, {"status": "ok"}), (302, page), (404, page), (410, page):
        go.replaced = {path.format(name): answer}
        said = str(imported(node, go, exit_code=1))
        assert go.url in said and "has no topic" not in said
    assert "/login" not in go.asked

    go.replaced = {}
    assert imported(node, go).items() >= {"records": 1, "gone": 0}.items()
