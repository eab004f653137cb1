"""An option works or is refused by name, before anything is done."""

import re
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from contract import CONTRACT, lines, refusal
from nodes import Node, ndjson

PLANNED = ["dedup_window", "ordered", "delete_acked"]
UNKNOWN = "t cb nocache trace_id order_id utm_source relay id token search if_not_exists".split()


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


def test_every_route_refuses_the_names_that_are_not_its_own(secure: Node) -> None:
    taken = {
        (method, path): {
            one["name"] for one in CONTRACT.document["paths"][path][method]["parameters"] if one["in"] == "query"
        }
        for method, path in CONTRACT.routes()
    }
    known = set(PLANNED).union(["dry_run", "cancel", "headers", "token", "zebra"], *taken.values())
    # A missing login is refused before any option is read.
    with secure.client(event_hooks={}, headers={"Connection": "keep-alive"}, auth=("root", secure.token)) as root:
        for (method, path), own in taken.items():
            for name in known - own:
                url = re.sub(r"{\w+}", "none", path)
                assert f'"{name}"' in said(root.request(method, url, params={name: "1"}))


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
        (f"{member}/decommission?", "dry_run", "dryRun dry-run dryrun dry+run"),
        (f"{member}/decommission?", "cancel", "Cancel"),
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
        ("order_id", 7, "begin it with _"),
        ("topic", "other", "not taken"),
        ("state", "new", "not taken"),
        *((name, "", "no value") for name in ("delay", "delay_ms", "at", "dedup_id")),
    ]:
        text = said(node.http.post(f"{topic}/records", content=ndjson([{"payload": 1}, {"payload": 2, field: value}])))
        assert "object 2" in text and field in text and part in text, text
    for route in "acks", "nacks", "extends":
        for field, value in ("extend", 0), ("extned", True), ("delay", "5s"), ("visibility", "1m"), ("nack", True):
            assert field in said(node.http.post(f"{topic}/{route}", json={**message, field: value}))
    assert "belongs in the body" in said(node.http.post(f"{topic}/acks?receipt_handle={message['receipt_handle']}"))
    assert "duplicate field `key`" in said(node.http.post(f"{topic}/records", content='{"payload":1,"key":1,"key":2}'))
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
    assert "owner" in said(node.http.post("/v1/topics", json={"name": f"{name}-2", "owner": "ann"}))
    assert "no value" in said(node.http.patch(topic, json={"max_leases": 3, "retention_ms": ""}))
    assert "from_start=" in said(node.http.post(f"{topic}/children", json={"child": name, "from_start": "maybe"}))
    assert node.get(topic)["settings"]["max_leases"] == 1_024


def test_what_asks_for_nothing_is_accepted(node: Node, plain: httpx.Client, topic: str) -> None:
    private = {"_": 1, "_delay": "1h"}
    unset = {"headers": {}, "dedup_id": None, "delay": 0, "partition": 0, "priority": None}
    plain.post(f"{topic}/produce", params=private, content="a").raise_for_status()
    plain.post(f"{topic}/records?partition=0", json={"payload": "b", **private, **unset}).raise_for_status()
    first, second = (plain.get(f"{topic}/consume?_=3&_=4&ack=&consumer=&wait=30s").json() for _ in range(2))
    plain.post(f"{topic}/acks", params=private, json=first | private).raise_for_status()
    plain.post(f"{topic}/ack?reason=", json=second | private).raise_for_status()
    assert state(node, topic) == (2, 2, 0, 0)


def test_an_unknown_parameter_leases_nothing(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": "job"}])
    for name in UNKNOWN:
        assert f'"{name}"' in said(node.http.get(f"{topic}/consume?{name}=zzz"))
        assert f'"{name}"' in said(node.http.post(f"{topic}/leases", json={name: False}))
    assert "/jobs" in said(node.http.get(f"{topic}/consume?search=zzz"))
    assert state(node, topic) == (1, 0, 0, 0)


def test_an_empty_value_is_refused(node: Node, topic: str) -> None:
    handle = {"receipt_handle": lease(node, topic)["receipt_handle"]}
    node.fill(topic, [{"payload": "waits"}])
    for method, route, query, names in [
        ("POST", "ack", handle, "extend"),
        ("POST", "nack", handle, "delay"),
        ("POST", "extend", handle, "visibility"),
        ("POST", "produce", {}, "delay at key partition header dedup_id"),
        ("GET", "consume", {"partition": 0}, "offset wait"),
        ("POST", "leases", {}, "partition max"),
        ("POST", "redrive", {}, "records_per_s"),
    ]:
        body = "x" if route == "produce" else None
        for name in names.split():
            answer = node.http.request(method, f"{topic}/{route}", params=query | {name: ""}, content=body)
            assert f"{name} has no value" in said(answer)
    assert "extend has no value" in said(node.http.post(f"{topic}/ack", json=handle | {"extend": ""}))
    assert "extend has no value" in said(node.http.post(f"{topic}/acks?extend=", json=handle))
    assert state(node, topic) == (2, 0, 1, 0)


def test_an_option_that_the_request_would_not_use_is_refused(node: Node, topic: str) -> None:
    first, second = lease(node, topic), lease(node, topic)
    for name in "reason", "detail", "consumer":
        assert name in said(node.http.post(f"{topic}/ack", json=first | {name: "x"}))
    for route in "acks", "extends", "postpones", "unread":
        for name in "reason", "detail", "result":
            assert name in said(node.http.post(f"{topic}/{route}", json=[first, second | {name: "x"}]))
    for option in "consumer=ann", "redrive=true":
        assert "contradicts offset" in said(node.http.get(f"{topic}/consume?partition=0&offset=0&{option}"))
    assert "max=" in said(node.http.post(f"{topic}/leases?max=0"))
    assert state(node, topic) == (2, 0, 2, 0)


def test_a_listed_job_can_be_sent_again(node: Node, topic: str, name: str) -> None:
    node.http.post(f"{topic}/nacks?delay=1h&reason=no&detail=why", json=lease(node, topic)).raise_for_status()
    node.fill(topic, node.get(f"{topic}/jobs", state="delayed")["jobs"])
    node.http.post(f"{topic}/records", content=node.narad("peek", name, "--delayed", "--json")).raise_for_status()
    assert node.stored(topic) == 3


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
    for count, spelling in enumerate(["False", "no", "off"], 2):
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
    assert "not UTF-8" in said(node.http.post(ack, params=handle, content="extend=true".encode("utf-16")))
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
    for option in "success=false status=failed Error=boom reject=true".split():
        both = f"ack={message['receipt_handle']}&{option}"
        assert "nack gives it back" in said(plain.get(f"{topic}/consume?{both}"))
        form = {"ack": message["receipt_handle"]}
        assert "nack gives it back" in said(plain.post(f"{topic}/leases?{option}", data=form))
    assert "ttl" in said(plain.post(f"{topic}/records", json={"payload": "a", "ttl": 5}))
    assert state(node, topic) == (1, 0, 1, 0)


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


def test_job_options_of_other_queues_are_refused_wherever_they_stand(node: Node, topic: str) -> None:
    for name, value, advice in [
        ("opts", {"delay": 3_600_000}, "not nested"),
        ("opts.delay", 3_600_000, "not nested"),
        ("repeat[every]", 5, "/schedules/"),
        ("attempts", 3, "max_deliveries"),
        ("jobId", "a", "dedup_id"),
        ("removeOnFail", True, "dead_letter"),
    ]:
        for answer in [
            node.http.post(f"{topic}/produce?{name}=1", content="x"),
            node.http.post(f"{topic}/records?{name}=1", json={"payload": 1}),
            node.http.post(f"{topic}/records", json=[{"payload": 1}, {"payload": 2, name: value}]),
        ]:
            assert f'"{name}"' in said(answer) and advice in said(answer), answer.text
    assert node.stored(topic) == 0
