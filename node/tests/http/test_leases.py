"""Nacks, extensions, and leases that cannot be settled any more."""

import pytest

from contract import lines, refusal
from nodes import Node, ndjson


@pytest.mark.parametrize("many", ["", "s"])
def test_nack_and_extend(node: Node, topic: str, many: str) -> None:
    def settle(route: str, **query: str) -> int:
        if many:
            return node.http.post(f"{topic}/{route}s", params=query, json=message).status_code
        return node.http.post(f"{topic}/{route}", params={"receipt_handle": handle, **query}).status_code

    done = 200 if many else 204
    node.fill(topic, [{"payload": "a"}])
    message = node.get(f"{topic}/consume", visibility="10m")
    handle = message["receipt_handle"]
    assert settle("extend") == done
    assert 600_000 < node.get(topic)["partitions"][0]["in_flight_for_ms"] <= 3_600_000
    assert settle("extend", visibility="3h") == done
    assert node.get(topic)["partitions"][0]["in_flight_for_ms"] > 3_600_000
    assert settle("extend", delay="1s") == settle("nack", visibility="1s") == settle("nack", extend="true") == 400
    assert settle("nack") == done
    assert settle("nack") == settle("extend") == 410
    message = node.get(f"{topic}/consume", wait="30s")
    handle = message["receipt_handle"]
    assert settle("nack", delay="1h") == done
    assert node.get(topic)["partitions"][0].items() >= {"delayed": 1, "frontier": 0}.items()


def test_a_consume_acks_the_job_before_through_any_node(pair: tuple[Node, Node], name: str) -> None:
    topic = pair[0].create(name, max_leases=1)
    pair[0].fill(topic, [{"payload": value} for value in "abcd"])
    handle = ""
    for node, value in zip(pair * 2, "abc", strict=False):
        before, message = handle, node.get(f"{topic}/consume", ack=handle, wait="30s")
        assert message["payload"] == value
        handle = message["receipt_handle"]

    def refused(**query: str) -> tuple[int, str]:
        return refusal(node.http.get(f"{topic}/consume", params=query))

    assert refused(ack=before) == (410, "staleLease")
    for query in {"wait": "soon"}, {"offset": "0", "partition": "0"}:
        assert refused(ack=handle, **query) == (400, "invalid")
    assert refused(ack="handle") == refused(acks=handle) == (400, "invalid")
    assert node.get(topic)["partitions"][0].items() >= {"frontier": 2, "in_flight": 1}.items()
    (last,) = lines(node.http.post(f"{topic}/leases", params={"ack": handle, "wait": "30s"}))
    # The topic has no such partition, and the ack is done all the same.
    query = {"ack": last["receipt_handle"], "partition": "9"}
    assert node.http.get(f"{topic}/consume", params=query).status_code == 204
    assert node.get(topic)["partitions"][0]["frontier"] == 4


def test_leases_carry_acks_and_give_each_its_result(pair: tuple[Node, Node], name: str) -> None:
    topic = pair[0].create(name)
    pair[0].fill(topic, [{"payload": number} for number in range(500)])
    done: list[str] = []
    for node in pair:
        handles = [one["receipt_handle"] for one in lines(node.http.post(f"{topic}/leases?max=200&wait=30s"))]
        acks = ",".join([*handles, "9:0:1", *done[:1]])

        for wrong in {"wait": "soon"}, {"ack": handles[0]}, {"status": "failed"}, {"acks": f"{acks},handle"}:
            assert refusal(node.http.post(f"{topic}/leases", json={"acks": acks, **wrong})) == (400, "invalid")
        assert refusal(node.http.post(f"{topic}/leases", json={"acks": ",".join([acks] * 5)})) == (413, "tooLarge")

        # The topic has no such partition, and the acks are done all the same.
        answer = node.http.post(f"{topic}/leases?partition=9", json={"acks": acks})
        assert (lines(answer), answer.headers["narad-acks"]) == ([], "d" * 200 + "g" * (1 + len(done[:1])))
        done += handles

    assert node.get(topic)["partitions"][0].items() >= {"frontier": 400, "in_flight": 0}.items()
    assert "narad-acks" not in node.http.post(f"{topic}/leases?acks=").headers


def test_what_is_fetched_ahead_goes_back_unread(pair: tuple[Node, Node], name: str) -> None:
    topic = pair[0].create(name)
    pair[0].fill(topic, [{"payload": number} for number in range(300)])
    for node in pair:
        leased = lines(node.http.post(f"{topic}/leases?max=2&ahead=1000"))
        assert [one["deliveries"] for one in leased] == [1] * 258
        assert lines(node.http.post(f"{topic}/unread", json=leased)) == [{"ok": True}] * 258
        assert refusal(node.http.post(f"{topic}/unread", json=leased)) == (410, "staleLease")


def test_a_lease_that_cannot_stand_is_gone(pair: tuple[Node, Node], name: str) -> None:
    def are_gone(*handles: str) -> None:
        for node in pair:
            for route in "ack", "nack", "extend":
                for handle in handles:
                    answer = node.http.post(f"{topic}/{route}", params={"receipt_handle": handle})
                    assert refusal(answer) == (410, "staleLease"), handle
                batch = ndjson({"receipt_handle": handle} for handle in handles)
                assert refusal(node.http.post(f"{topic}/{route}s", content=batch)) == (410, "staleLease")

    topic = pair[0].create(name, 2)
    pair[0].fill(topic, [{"payload": "a"}], partition=0)
    old = pair[0].get(f"{topic}/consume", wait="30s")["receipt_handle"]
    are_gone("1:0:1", "2:0:1", f"0:{2**64 - 1}:1")
    assert pair[0].http.delete(topic).status_code == 204
    pair[1].create(name, 2)
    are_gone(old)
