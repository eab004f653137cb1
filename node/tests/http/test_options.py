"""An option works or is refused by name, before anything is done."""

import re
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from contract import CONTRACT, lines, refusal
from nodes import Node, ndjson

IGNORED = "Narad-Ignored-Parameter"
PLANNED = ["dedup_window", "ordered", "delete_acked"]
# Earlier releases let these pass on every route, and requests that worked must go on working.
LATER = {"search", "newest", "detail", "if-not-exists"}
UNKNOWN = "_ t ts cb v rand nocache trace_id request_id order_id utm_source date site relay leader id note".split()


@pytest.fixture
def plain(node: Node) -> Iterator[httpx.Client]:
    """A client that may send what the OpenAPI document does not have."""
    with node.client(event_hooks={}, headers={"Connection": "keep-alive"}) as client:
        yield client


def said(response: httpx.Response, status: int = 400) -> str:
    assert response.status_code == status, (response.request.url, response.text)
    body = response.json()
    error = body["error"]
    return f"{error} {body['hint']}" if isinstance(error, str) else f"{error['message']} {error['hint']}"


def state(node: Node, topic: str) -> tuple[int, int, int, int]:
    one = node.get(topic)["partitions"][0]
    return one["hwm"], one["frontier"], one["in_flight"], one["delayed"]


def lease(node: Node, topic: str) -> Any:
    node.fill(topic, [{"key": "k", "payload": "job"}])
    return node.get(f"{topic}/consume")


def test_every_route_refuses_the_options_of_the_others(secure: Node) -> None:
    taken = {
        (method, path): {
            one["name"] for one in CONTRACT.document["paths"][path][method]["parameters"] if one["in"] == "query"
        }
        for method, path in CONTRACT.routes()
    }
    # Other formats have these too, so they count only where they are taken.
    common = {"reason", "state", "consumer", "ahead"} | LATER
    known = set(PLANNED).union(["dry_run", "cancel", "headers"], *taken.values()) - common
    # A missing login is refused before any option is read.
    with secure.client(event_hooks={}, headers={"Connection": "keep-alive"}, auth=("root", secure.token)) as root:
        for (method, path), own in taken.items():
            for count, name in enumerate(known - own):
                is_go_batch = name == "max" and path.endswith("/consume")
                url = ("/go" if count % 2 and not is_go_batch else "") + re.sub(r"{\w+}", "none", path)
                assert f'"{name}"' in said(root.request(method, url, params={name: "1"}))


def test_the_flags_of_the_command_line_are_known(node: Node, plain: httpx.Client) -> None:
    def flags(command: str) -> set[str]:
        return set(re.findall(r"^ +--([a-z-]+)", node.narad(*command.split(), "-h"), re.MULTILINE))

    commands = "produce,consume,peek,replay,topic create,topic alter,topic delete,topic attach,topic detach"
    commands += ",topic redrive,cluster moves,cluster decommission,cluster forget"
    # These say how the command itself connects, reads and prints.
    local = flags("ping") | {"file"}
    known = set().union(*map(flags, commands.split(","))) - local - LATER
    assert {"no-ack", "dry-run", "retention-ms"} <= known
    for flag in known:
        assert f'"{flag}"' in said(plain.get("/v1/cluster/plan", params={flag: "1"}))


def test_a_near_miss_is_told_the_spelling(node: Node, plain: httpx.Client, topic: str) -> None:
    ack = f"POST {topic}/ack?receipt_handle={lease(node, topic)['receipt_handle']}&"
    node.fill(topic, [{"payload": "waits"}])
    member = "POST /v1/cluster/members/n2"
    for request, meant, names in [
        (ack, "extend", "extned Extend EXTEND extnd xtend exttend extend[] amp;extend ?extend extend%3Dtrue renew"),
        (f"{ack}extend=0&", "delay", "delay_ms delayMs DelaySeconds dealy delay-s"),
        (f"GET {topic}/consume?", "wait", "wiat wait_ms timeout WaitTimeSeconds"),
        (f"GET /go{topic}/consume?", "visibility", "visiblity visibility_ms visibilityTimeout visibility_timeout_ms"),
        (f"POST {topic}/leases?", "max", "Max mxa limit count maxRecords"),
        (f"POST {topic}/produce?", "key", "Key kye keys partitionKey"),
        (f"POST {topic}/produce?", "partition", "partiton partitions partition_id"),
        (f"POST {topic}/produce?", "timestamp_ms", "timestamp timestampMs"),
        (f"POST {topic}/produce?", "dedup_id", "dedupId dedup-id dedupe_id"),
        (f"POST {topic}/produce?", "header", "headers headers[trace] Headers.trace"),
        (f"POST {topic}/produce?", "delay", "delay_ms DelaySeconds countdown"),
        (f"POST {topic}/produce?", "at", "eta run_at deliverAt"),
        (f"{member}/decommission?", "if_possible", "if-possible ifPossible if_posible"),
        (f"{member}/decommission?", "dry_run", "dryRun dry-run dryrun dry_rnu dry+run"),
        (f"{member}/decommission?", "cancel", "Cancel cancle"),
        (f"{member}/forget?", "accept_loss", "acceptLoss accept-loss acept_los"),
        (f"{member}/forget?accept_loss=true&", "deaths", "death Deaths"),
        (f"DELETE {topic}?", "dry_run", "dryRun"),
        ("GET /v1/topics?", "page_token", "pageToken"),
    ]:
        method, url = request.split()
        for name in names.split():
            text = said(plain.request(method, f"{url}{name}=1", content="x" if "produce" in url else None))
            assert re.search(rf"(mean|neither is|have no) {meant}\b", text), text
    assert state(node, topic) == (2, 0, 1, 0)
    assert not any(member["draining"] for member in node.get("/v1/cluster/members")["members"])


def test_fields_of_lines(node: Node, topic: str) -> None:
    message = lease(node, topic)
    for field, value, part in [
        *((name, "5s", name) for name in PLANNED),
        ("headers", ["trace"], "an object of names and values"),
        ("delay", 5, "unit"),
        ("at", "10m", "as a delay"),
        ("Key", "k", "mean key?"),
        ("payloadEncoding", "base64", "mean payload_encoding?"),
        ("encoding", "base64", "mean payload_encoding?"),
        ("timestamp", 1_700_000_000, "mean timestamp_ms?"),
        ("timestamp_ms", "soon", "is not a number"),
        ("partition", 0, "?partition="),
        ("value", "other", "payload and value"),
        ("key_hex", "+f", "key_hex"),
    ]:
        text = said(node.http.post(f"{topic}/records", content=ndjson([{"payload": 1}, {"payload": 2, field: value}])))
        assert "object 2" in text and field in text and part in text, text
    for route in "acks", "nacks", "extends":
        for field, value in ("extend", 0), ("extned", True), ("delay", "5s"), ("visibility", "1m"), ("nack", True):
            assert field in said(node.http.post(f"{topic}/{route}", json={**message, field: value}))
    assert "belongs in the body" in said(node.http.post(f"{topic}/acks?receipt_handle={message['receipt_handle']}"))
    assert "duplicate field `key`" in said(node.http.post(f"{topic}/records", content='{"payload":1,"key":1,"key":2}'))
    many = {"payload": 1} | {f"field{n}": n for n in range(501)}
    assert "unknown fields" in said(node.http.post(f"{topic}/records", json=many))
    assert state(node, topic) == (1, 0, 1, 0)


def test_fields_of_settings(node: Node, topic: str, name: str) -> None:
    for field, meant in [
        ("retention", "retention_ms?"),
        ("retension_bytes", "retention_bytes?"),
        ("retentionMs", "retention_ms?"),
        ("max-deliveries", "max_deliveries?"),
        ("dead_leter", "dead_letter?"),
        ("partition", "partitions?"),
    ]:
        assert f"did you mean {meant}" in said(node.http.patch(topic, json={"max_leases": 3, field: 5}))
    assert "belongs in the body" in said(node.http.patch(f"{topic}?retention_ms=5000", json={"max_leases": 3}))
    assert "differ" in said(node.http.patch(topic, json={"max_leases": 3, "max_in_flight_per_partition": 4}))
    assert "owner" in said(node.http.patch(topic, json={"max_leases": 3, "owner": "ann"}))
    assert "from_start=" in said(node.http.post(f"{topic}/children", json={"child": name, "from_start": "maybe"}))
    assert node.get(topic)["settings"]["max_leases"] == 1_024


def test_what_asks_for_nothing_is_accepted(node: Node, plain: httpx.Client, topic: str) -> None:
    unknown = dict.fromkeys(UNKNOWN, "1")
    unset = {"headers": {}, "dedup_id": None, "delay": 0, "partition": 0, "name": "n", "schema": {"type": "x"}}
    plain.post(f"{topic}/produce", params={**unknown, "delay": "0s", "dry_run": False}, content="a").raise_for_status()
    plain.post(f"{topic}/records?partition=0&key", json={"payload": "b", **unknown, **unset}).raise_for_status()
    busters = "timestamp=1&_timestamp=1&time=2&_=3&_=4"
    [message] = lines(plain.get(f"{topic}/consume?partition=&{busters}&wait=30s"))
    plain.post(f"{topic}/acks", params=unknown, json={**message, **unknown}).raise_for_status()
    assert plain.get("/healthz", params=unknown).status_code == 200
    assert state(node, topic)[1] == 1


def test_booleans_and_contradictions(node: Node, topic: str) -> None:
    ack = f"{topic}/ack?receipt_handle={lease(node, topic)['receipt_handle']}"
    for spelling in "True", "TRUE", "1", "yes", "on", "t":
        assert node.http.post(f"{ack}&extend={spelling}").status_code == 204
        assert refusal(node.http.post(f"/v1/cluster/members/none/forget?accept_loss={spelling}")) == (404, "notMember")
        # A node of a pair cannot leave.
        assert "would not end" in said(
            node.http.post(f"/v1/cluster/members/n2/decommission?if_possible={spelling}"), 409
        )
    for rest in "", "=", "=maybe":
        assert "if_possible" in said(node.http.post(f"/v1/cluster/members/n2/decommission?if_possible{rest}"))
    assert "loses" in said(node.http.post("/v1/cluster/members/none/forget?accept_loss=False"))
    for rest in "extend", "extend=30s", "extend=00", "extend=0&extend=1", "delay=5s", "extend=0&visibility=5s":
        assert "extend" in said(node.http.post(f"{ack}&{rest}"))
    assert "offset" in said(node.http.get(f"{topic}/consume?partition=0&offset=0&visibility=5s"))
    assert "max=" in said(node.http.post(f"{topic}/leases?max=many"))
    assert "Override" in said(node.http.post(ack, headers={"X-HTTP-Method-Override": "DELETE"}))
    assert state(node, topic) == (1, 0, 1, 0)
    for count, spelling in enumerate(["False", "no", "off", ""], 2):
        answer = node.http.post(f"{topic}/acks?extend={spelling}", json=lease(node, topic))
        assert lines(answer) == [{"ok": True}] and state(node, topic) == (count, 0, 1, 0)


def test_parameters_in_the_body(node: Node, topic: str) -> None:
    message = lease(node, topic)
    handle = {"receipt_handle": message["receipt_handle"]}
    ack, drain = f"{topic}/ack", "/v1/cluster/members/n2/decommission"
    assert node.http.post(ack, params=handle, data={"extend": "true"}).status_code == 204
    assert node.http.post(ack, params=handle, json={**message, "extend": True, "delay": None}).status_code == 204
    assert "mean extend?" in said(node.http.post(ack, params=handle, data={"extned": "true"}))
    assert "differ in extend" in said(node.http.post(ack, params={**handle, "extend": 1}, json={"extend": 0}))
    assert "twice" in said(node.http.post(ack, params=handle, content='{"extend":0,"extend":false}'))
    assert "multipart" in said(node.http.post(ack, params=handle, files={"extend": (None, "true")}))
    assert "UTF-16" in said(node.http.post(ack, params=handle, content="extend=true".encode("utf-16")))
    for body in "dry_run=true", '{"dryRun":true}', "'{dry_run:true}'", "{dry_run:true}", "cancel":
        said(node.http.post(drain, content=body))
    assert state(node, topic) == (1, 0, 1, 0)
    assert node.http.post(ack, data={**handle, "extend": "0", "delay": "1h"}).status_code == 204
    assert state(node, topic) == (1, 0, 0, 1)


def test_options_of_other_queues(node: Node, plain: httpx.Client, topic: str) -> None:
    message = lease(node, topic)
    ack = f"POST {topic}/ack?receipt_handle={message['receipt_handle']}&"
    for request, options, advice in [
        (ack, "ackmode=reject_requeue_true success=false success= status=Failed error=timeout", "nack gives it back"),
        (f"DELETE {topic}?", "if_empty=true if-empty=true if_unused=true", "no condition"),
        (f"GET {topic}/consume?", "ackmode=ack_requeue_true autoAck=true", "only on request"),
        (f"POST {topic}/produce?", "ttl=5 expiration=5", "retention_ms"),
        (f"POST {topic}/produce?", "priority=1", "narad work urgent,normal"),
        (f"POST {topic}/produce?", "routing_key=a MessageGroupId=a", "key chooses"),
        (f"POST {topic}/produce?", "idempotency_key=a", "mean dedup_id?"),
    ]:
        method, url = request.split()
        for option in options.split():
            text = said(plain.request(method, url + option, content="x" if "produce" in url else None))
            assert f'"{option.partition("=")[0]}"' in text and advice in text, text
    assert "success" in said(plain.post(f"{topic}/acks", json={**message, "success": False}))
    for option in "success=false status=failed Error=boom reason=boom reject=true".split():
        both = f"ack={message['receipt_handle']}&{option}"
        assert "nack gives it back" in said(plain.get(f"{topic}/consume?{both}"))
        form = {"ack": message["receipt_handle"]}
        assert "nack gives it back" in said(plain.post(f"{topic}/leases?{option}", data=form))
        assert plain.get(f"{topic}/consume?ack=&{option}").status_code == 204
    assert "ttl" in said(plain.post(f"{topic}/records", json={"payload": "a", "ttl": 5}))
    assert state(node, topic) == (1, 0, 1, 0)
    plain.post(f"{topic}/records", json={"payload": "a", "priority": 0, "status": "failed"}).raise_for_status()
    done = {**message, "success": True, "status": "done", "error": None, "priority": 3}
    assert lines(plain.post(f"{topic}/acks", json=done)) == [{"ok": True}]


def test_refusals_of_leases_speak_of_the_request(node: Node, topic: str, name: str) -> None:
    handle = f"receipt_handle={lease(node, topic)['receipt_handle']}"
    for zero in "0", "0s":
        assert "nack gives" in said(node.http.post(f"{topic}/extend?{handle}&visibility={zero}"))
    assert node.http.post(f"{topic}/ack?{handle}&extend=true&visibility=0").status_code == 204
    for request in f"nack?{handle}&delay", f"extend?{handle}&visibility", "leases?visibility":
        assert '="400d" is too long 12h' in said(node.http.post(f"{topic}/{request}=400d"))
    text = said(node.http.post(f"{node.create(f'{name}-other')}/ack?{handle}"), 410)
    assert f"topic {name}-other" in text and "another topic's" in text
    assert state(node, topic) == (1, 0, 1, 0)


def test_job_options_of_other_queues_are_refused_in_a_query_and_reported_in_a_line(
    node: Node, plain: httpx.Client, topic: str
) -> None:
    for option in "repeat=5m repeat[every]=5 cron=@daily attempts=3 backoff=1s jobId=a removeOnFail=true".split():
        for route in "produce", "records":
            assert f'"{option.partition("=")[0]}"' in said(plain.post(f"{topic}/{route}?{option}", json={"payload": 1}))
    assert state(node, topic)[0] == 0
    stored = plain.post(f"{topic}/records?attempt=2&lifo=false", json={"payload": 1, "attempts": 3, "jobId": "a"})
    assert (stored.status_code, stored.headers[IGNORED]) == (200, "attempt, lifo, attempts, jobId")


def test_ignored_names_are_told_and_logged_once_without_their_values(
    node: Node, plain: httpx.Client, topic: str
) -> None:
    def told(response: httpx.Response) -> list[str]:
        assert response.is_success, response.text
        return response.headers.get_list(IGNORED, split_commas=True)

    for _ in range(2):
        query = "zebra=hush&ze%0D%0Abra%1B=hush&zeal%3Dhush"
        assert told(plain.get(f"{topic}/age?{query}")) == ["zebra", "ze%0D%0Abra%1B", "zeal"]
    log = node.log()
    assert (log.count("zebra"), log.count("ze%0D%0Abra%1B"), log.count("hush")) == (1, 1, 0)
    many = told(plain.get("/healthz", params={f"q{n}{'ä' * 40}": "" for n in range(20)}))
    assert (len(many), many[-1], max(map(len, many))) == (17, "(more)", 63)

    assert told(plain.post(f"{topic}/records", json={"payload": 1, "topic": "other"})) == ["topic"]
    assert told(plain.post(f"{topic}/produce", content="2", headers={"Idempotency-Key": "a"})) == ["Idempotency-Key"]
    first, second = node.get(f"{topic}/consume", wait="10s"), node.get(f"{topic}/consume", wait="10s")
    # A record that is sent back as it was read asks for nothing.
    assert told(plain.post(f"{topic}/records", json=first)) == []
    assert told(plain.post(f"{topic}/acks", json={**first, "result": 7, "reason": "x"})) == ["result", "reason"]
    assert told(plain.post(f"{topic}/ack", json={**second, "result": 7, "note": None})) == ["result", "note"]
