"""Topics, children and the cluster, in our form and in the Go Narad's."""

from pathlib import Path

from contract import refusal
from nodes import QUICK_DEATHS, Node, until

GO_SETTINGS = {
    "retention_ms": 43_200_000,
    "visibility_timeout_ms": 45_000,
    "max_in_flight_per_partition": 7,
    "max_acked_ahead_per_partition": 8,
}


def test_topics(node: Node, name: str) -> None:
    assert refusal(node.http.post("/v1/topics", json={"name": name, "schema": {}})) == (400, "unsupported")
    assert refusal(node.http.post("/v1/topics", json={"name": name, "typo": 1})) == (400, "invalid")
    topic = node.create(name, **GO_SETTINGS)
    assert refusal(node.http.post("/v1/topics", json={"name": name})) == (409, "topicExists")
    changed = node.http.patch(topic, json={"partitions": 2, "retention_ms": 0}).json()
    assert changed.items() >= {**GO_SETTINGS, "retention_ms": 0}.items()
    assert len(changed["partitions"]) == 2
    assert node.http.patch(topic, json={"partitions": 1}).is_client_error
    assert [one["index"] for one in node.get(topic, partition=1)["partition_stats"]] == [1]
    assert node.http.delete(topic).status_code == 204
    assert refusal(node.http.get(topic)) == (404, "unknownTopic")


def test_a_setting_that_loses_unfinished_jobs_needs_accept_loss(node: Node, topic: str) -> None:
    node.fill(topic, [{"payload": "waits"}])

    for setting in {"retention_ms": 1}, {"feed_only": True}:
        assert refusal(node.http.patch(topic, json=setting)) == (409, "wouldDelete")
    assert node.get(topic)["settings"].items() >= {"retention_ms": 0, "feed_only": False}.items()

    accepted = node.http.patch(topic, params={"accept_loss": "true"}, json={"feed_only": True})
    assert accepted.json()["settings"]["feed_only"]


def test_paging(node: Node, topic: str, name: str) -> None:
    node.create(f"{name}-2")
    first = node.get("/v1/topics", limit=1, page_token="")
    rest = node.get("/v1/topics", page_token=first["next_page_token"])
    assert (len(first["topics"]), rest["next_page_token"]) == (1, "")
    assert [one["id"] for one in first["topics"] + rest["topics"]] == [
        one["id"] for one in node.get("/v1/topics")["topics"]
    ]


def test_children(node: Node, topic: str, name: str) -> None:
    child = node.create(f"{name}-copy")
    assert node.http.post(f"{topic}/children", json={"child": f"{name}-copy"}).json()["role"] == "parent"
    late = node.create(f"{name}-late", parent=name, fanout_delay_ms=3_600_000)
    assert node.http.post(f"{late}/produce", content="x").status_code == 409
    assert node.http.post(f"{child}/children", json={"child": name}).status_code == 409
    node.fill(topic, [{"payload": "a"}])
    assert node.get(f"{child}/consume", wait="30s")["payload"] == "a"
    assert [node.http.delete(f"{topic}/children/{name}-copy").status_code for _ in range(2)] == [204, 404]
    lag = {"name": f"{name}-late", "delay_ms": 3_600_000, "lag_messages": 1, "lag_complete": True}
    until(lambda: node.get(f"{topic}/children")["children"][0].items() >= lag.items())
    assert node.get(f"/go{topic}/children")["children"][0].items() >= lag.items()


def test_what_the_go_command_line_sends_and_decodes(node: Node, name: str) -> None:
    topic, child = f"/go/v1/topics/{name}", f"{name}-child"
    made = node.http.post("/go/v1/topics", json={"name": name, **GO_SETTINGS}).json()
    assert made.items() >= {"partitions": 3, "role": "standalone", **GO_SETTINGS}.items()
    assert made["created_at"] > 0 and not {"children", "parent", "owner"} & set(made)
    node.create(child)
    assert node.http.post(f"{topic}/children", json={"child": child, "delay_ms": 60_000}).json()["children"] == [child]
    listed = {one["name"]: one for one in node.get("/go/v1/topics", limit=1_000)["topics"]}
    assert (
        listed[child].items() >= {"partitions": 1, "role": "child", "parent": name, "fanout_delay_ms": 60_000}.items()
    )
    assert node.http.post(f"{topic}/produce?key=k&partition=2", content="{}").status_code == 202
    message = node.get(f"{topic}/consume", wait="30s", partition=2)
    assert message.items() >= {"topic": name, "partition": 2, "offset": 0, "key": "k", "payload": {}}.items()
    stats = node.get(topic)["partition_stats"][2]
    assert (
        stats.items() >= {"index": 2, "segments": 1, "oldest_offset": 0, "next_offset": 1, "high_watermark": 1}.items()
    )
    assert stats["size_bytes"] and stats["owner_node"] and stats["oldest_segment_at"] == message["timestamp"]
    assert node.http.patch(topic, json={"partitions": 4, "visibility_timeout_ms": 5_000}).json()["partitions"] == 4
    assert node.http.delete(topic).status_code == 204
    assert node.http.get(topic).json()["error"] == f"there is no topic {name}"
    member = node.get("/go/v1/cluster/members")["members"][0]
    assert set(member) >= {"id", "addr", "status", "draining", "owned_partitions", "outbound_moves"}


def test_probes(node: Node) -> None:
    assert (node.get("/healthz"), node.get("/readyz")) == ({"status": "ok"}, {"status": "ready"})
    assert "# TYPE narad_" in node.http.get("/metrics").text


def test_a_lone_node_may_stop_and_its_upgrade_is_finalised(alone: Node) -> None:
    until(lambda: alone.http.get("/v1/cluster/members/n1/can-stop").is_success)
    assert refusal(alone.http.get("/v1/cluster/members/n9/can-stop")) == (404, "notMember")

    finalized = alone.http.post("/v1/cluster/finalize-upgrade").json()

    members = alone.get("/v1/cluster/members")
    assert finalized["oldest_release"] == members["oldest_release"] == members["members"][0]["version"]


def test_a_member_is_drained_dies_and_is_forgotten(tmp_path: Path) -> None:
    args = "--min-voters 1 --max-voters 1".split()
    drain, forget = "/v1/cluster/members/n2/decommission", "/v1/cluster/members/n2/forget"
    with Node(tmp_path, env=QUICK_DEATHS).running(*args) as node:
        with Node(tmp_path, "n2", env=QUICK_DEATHS).running("--join", node.address, *args):
            assert node.http.post("/v1/cluster/pause").json() == node.get("/v1/cluster/pause") == {"paused": True}
            topic = node.create("orders", 2)
            [index] = [one["index"] for one in node.get(topic)["partitions"] if one["owner"] == "n2"]
            node.fill(topic, [{"payload": "x" * 1_000_000}] * 4, partition=index)
            node.narad("cluster", "throttle", "16KiB/s")
            assert node.http.delete("/v1/cluster/pause").json() == {"paused": False}
            assert node.get("/v1/cluster/plan")["steps"] == []
            assert node.get(drain)["total_steps"] == 1
            assert node.http.post(f"/go{drain}").status_code == 204
            assert node.http.post(drain).status_code == 202
            [move] = until(lambda: node.get("/v1/cluster/moves")["moves"])
            assert move.items() >= {"topic": "orders", "partition": index, "from": "n2", "to": "n1"}.items()
            assert node.http.delete(f"/go{drain}").status_code == 204
            assert node.http.delete(drain).json() == {"id": "n2", "draining": False}
        until(lambda: node.get("/v1/cluster/members")["members"][1]["status"] == "dead")
        assert refusal(node.http.get("/v1/cluster/members/n1/can-stop")) == (503, "cannotStop")
        for path in f"{topic}/records?partition={index}", f"/go{topic}/consume?partition={index}", f"/go{topic}":
            answer = node.http.get(path)
            assert answer.status_code == 503 and "retry-after" in answer.headers, path
        assert refusal(node.http.post(forget)) == (400, "invalid")
        consent = {"accept_loss": "true", "deaths": node.get(forget)["deaths"]}
        assert node.http.post(forget, params=consent).json() == {"id": "n2", "forgotten": True}
