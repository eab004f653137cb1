"""Makes every alert fire by its cause, and has Prometheus answer every panel."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import dashboard
import manual
from rig import RULES, RUN, Node, Prometheus, Server, narad, request, wait_for

CLUSTER = n1, n2, n3 = [Node("n1"), Node("n2"), Node("n3")]
# A cluster of its own, with TLS and a small disk.
small = Node("small")
prometheus = Prometheus("prometheus")
unfired = set(re.findall(r"alert: Narad(\w+)", RULES))
pool = ThreadPoolExecutor(4)
moves: list[Future[None]] = []
began = quiet_at = time.monotonic()


def fires(
    alert: str, cause: Callable[[], object] = lambda: None, **labels: str
) -> None:
    """Repeats the cause until the alert has fired, with these labels."""
    labels |= {"alertname": f"Narad{alert}", "alertstate": "firing"}
    selector = ",".join(f'{name}="{value}"' for name, value in labels.items())

    def fired() -> object:
        cause()
        since_ms = int((time.monotonic() - quiet_at) * 1000) + 1
        return prometheus.query(f"last_over_time(ALERTS{{{selector}}}[{since_ms}ms])")

    wait_for(selector, fired)
    unfired.remove(alert)
    print(f"{time.monotonic() - began:3.0f} s  Narad{alert} fires", flush=True)


def place(topic: str, node: Node) -> None:
    def arrived() -> bool:
        described = json.loads(n1.ask(f"topic describe {topic} --json"))
        return bool(described["partitions"][0]["owner"] == node.name)

    if not arrived():
        wait_for(
            "a move", lambda: n1.attempt(f"cluster move {topic}/0 --to {node.name}")
        )
        wait_for(f"{topic} on {node.name}", arrived)


def create(topic: str, node: Node, options: str = "") -> None:
    n1.ask(f"topic create {topic} --partitions 1 {options}")
    moves.append(pool.submit(place, topic, node))


def first_segment(topic: str, node: Node) -> Path:
    number = json.loads(node.ask(f"topic describe {topic} --json"))["id"]
    return min(RUN.glob(f"{node.name}/data/partitions/t{number}-p0-*/*.seg"))


def start() -> None:
    narad("cert ca")
    narad("cert node small --lifetime 7d")
    prometheus.start(CLUSTER, small)
    for node in CLUSTER:
        node.start(CLUSTER)
    (RUN / "small/certs").symlink_to(RUN / "certs")
    # On the frozen disk, a line for the log would block the thread that answers scrapes.
    (RUN / "small/log").symlink_to(RUN / "small.log")
    small.start([small])
    small.login = "--certs-dir certs --as-node small"
    for node in *CLUSTER, small:
        node.wait_ready()
    n1.ask("cluster pause")
    small.ask("topic create t --partitions 1")
    create("orders", n1, "--max-record-bytes 1KiB")
    create("audit", n3, "--parent orders")
    create("dead", n1)
    create("poison", n1, "--max-deliveries 1 --dead-letter dead")
    create("flaky", n1)
    create("brief", n1, "--retention-bytes 1MiB")
    create("pinned", n1, "--delete-acked")
    create("decaying", n3)
    create("broken", n3)
    create("slow", n1)
    create("backlog", n3)
    for move in moves:
        move.result()


def scraper_gets_a_login() -> None:
    paused = 'ALERTS{alertname="NaradTopicPaused",job="narad-tls",topic="%s"}'
    small.ask("topic create merger --partitions 1")
    small.ask("produce merger --count 1 --size 10")
    small.ask("topic pause merger")
    fires("TopicsWithheld", job="narad-tls")
    prometheus.sees(paused % "(other)")
    assert not prometheus.query('{job="narad-tls",topic="merger"}')

    (RUN / "narad.token").write_text(small.ask("user add prometheus --token"))
    prometheus.sees(paused % "merger")
    small.ask("topic delete merger")
    # A later step must make these fire by its own causes.
    ended = "Narad(TopicsWithheld|TopicPaused|AccessDenied)"
    prometheus.sees(f'absent(ALERTS{{alertname=~"{ended}"}})')


def healthy_cluster_is_quiet() -> None:
    global quiet_at
    prometheus.sees("sum(up) == 4")
    n1.ask("produce orders --count 10 --size 10")
    for topic in "orders", "audit":
        n1.ask(f"consume {topic} --count 10 --follow")
    prometheus.sees('sum(narad_topic_acked_records_total{topic="orders"}) == 10')
    # This machine's disk may really be low.
    prometheus.sees('absent(ALERTS{job="narad",alertname!="NaradDiskLow"})')
    green = [title for title in dashboard.HEALTH_TILES if title != "Warnings"]
    dashboard.shows(prometheus, "narad", "green", *green)
    quiet_at = time.monotonic()


def queue_is_held_up() -> None:
    # The id's window keeps compaction from freeing the space before Prometheus has seen it.
    n1.ask("produce pinned --count 1 --size 10 --delay 1h --dedup-id first")
    prometheus.sees('sum(narad_topic_scheduled_records{topic="pinned"}) == 1')
    n1.ask("produce pinned --count 132 --size 512KiB")
    narad(f"work pinned --count 132 --concurrency 4 --server {n1.listen} -- true")
    n1.ask("topic pause pinned")
    fires("SpacePinned", topic="pinned", partition="0", offset="0")
    fires("TopicPaused", topic="pinned")
    n1.ask("topic delete pinned")


def node_dies() -> None:
    n1.ask("produce brief --count 64 --size 64KiB")
    n3.ask("produce decaying --count 48 --size 64KiB")
    n3.ask("produce broken --count 1 --size 10")
    decaying, broken = first_segment("decaying", n3), first_segment("broken", n3)
    n1.ask("produce slow --count 16 --size 512KiB")
    n1.ask("cluster throttle 16KiB/s")
    wait_for("a move", lambda: n1.attempt("cluster move slow/0 --to n3"))
    n1.ask("cluster decommission n1 --yes")
    n1.ask("schedule set backlog tick --every 1s")
    n3.kill()
    with decaying.open("r+b") as segment:
        segment.seek(20_000)
        segment.write(b"decay" * 100)
    broken.unlink()
    broken.mkdir()
    n1.ask("produce orders --count 7 --size 10")
    n1.ask("produce audit --partition 0 --count 1 --size 10")
    # This uses the time until n3 counts as dead.
    clients_misbehave()
    fires("NodeDown", instance=n3.http)
    fires("MemberDead", job="narad")
    fires("ScheduleOverdue", job="narad")
    fires("ScheduleRunSkipped", job="narad")
    fires("MoveStuck", instance=n1.http, reason="target_dead")
    fires("DrainStuck", node="n1", reason="paused")
    red = "Critical alerts", "Nodes down", "Dead members", "Stuck moves and drains"
    dashboard.shows(prometheus, "narad", "red", *red)
    dashboard.shows(prometheus, "narad", "orange", "Warnings")
    n1.ask("cluster decommission n1 --cancel")
    n1.ask("cluster throttle adaptive")
    n1.ask("topic delete slow")
    fires("RecordsUndispatched", instance=n1.http)
    n1.ask("produce backlog --count 48 --size 512KiB")
    fires("WalFilling", instance=n1.http)
    n1.ask("topic delete backlog")
    fires("ChildBehind", child="audit")
    fires("BacklogOld", topic="orders")
    # The dead letter has waited long enough for the rule, and more than its `for`.
    prometheus.sees('narad_topic_oldest_waiting_seconds{topic="dead"} > 5')
    # Another topic's alert shows that the rule has been evaluated since.
    witness = 'ALERTS{alertname="NaradBacklogOld",topic="orders"}'
    prometheus.sees(f"timestamp({witness}) > {time.time()}")
    assert not prometheus.query('ALERTS{alertname="NaradBacklogOld",topic="dead"}')
    prometheus.sees('sum(narad_topic_waiting_records{topic="orders"}) == 7')
    orders = "/v1/topics/orders"
    request(n1.http, f"{orders}/leases?max=1&visibility=1h", b"\n")
    failed = request(n1.http, f"{orders}/leases?max=4", b"\n")[1]
    request(n1.http, f"{orders}/acks?extend=0&delay=1h", failed)
    fires("JobStuck", topic="orders")
    fires("RetriesPileUp", topic="orders")
    prometheus.sees('sum(narad_topic_ready_records{topic="orders"}) == 2')
    fires("RecordsExpired", instance=n1.http)
    prometheus.sees("absent(narad_stuck_drains) and absent(narad_stuck_moves > 0)")


def clients_misbehave() -> None:
    def misbehave() -> None:
        request(n1.http, "/v1/topics/poison/consume?visibility=100ms")
        if failed := request(n1.http, "/v1/topics/flaky/leases", b"\n")[1]:
            request(n1.http, "/v1/topics/flaky/nacks", failed)
        assert request(n1.http, "/v1/topics/orders/produce", b"x" * 2048)[0] == 413
        request(n1.http, "/v1/topics/audit/consume?partition=0&offset=0")
        narad(f"topic list --server {small.listen} --certs-dir certs", check=False)

    for topic in "poison", "flaky":
        n1.ask(f"produce {topic} --count 1 --size 10")
    fires("DeadLetters", misbehave, topic="poison")
    fires("JobsFailing", misbehave, topic="flaky")
    fires("RecordsRefused", misbehave, instance=n1.http)
    fires("CallsRefused", misbehave, instance=n1.http, outcome="unavailable")
    fires("AccessDenied", misbehave, job="narad-tls")
    fires("CertificateExpires", instance=small.http)


@contextmanager
def frozen(disk: Path) -> Iterator[None]:
    subprocess.check_call(["fsfreeze", "--freeze", disk])
    try:
        yield
    finally:
        subprocess.check_call(["fsfreeze", "--unfreeze", disk])


def disk_hangs_and_fills() -> None:
    disk = RUN / small.name
    if not disk.is_mount():
        print("NOT RUN: a full or hung disk needs root and a loop device")
        unfired.difference_update({"DiskLow", "DiskFull", "DiskHung"})
        unfired.difference_update({"DiskOverloaded", "DiskSlow"})
        return
    assert not prometheus.query('ALERTS{job="narad-tls",alertname=~"NaradDisk.*"}')

    def stall_under_load() -> None:
        command = "produce t --count 2 --size 600KiB"
        small.ask("produce t --count 1 --size 10")
        with frozen(disk):
            calls = [pool.submit(small.attempt, command) for _ in range(3)]
            time.sleep(2)
        wait(calls)

    fires("DiskOverloaded", stall_under_load, instance=small.http)
    fires("DiskSlow", stall_under_load, instance=small.http)
    with frozen(disk):
        fires("DiskHung", instance=small.http)
        dashboard.shows(prometheus, "narad-tls", "red", "Full or hung disks")
    with (disk / "filler").open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free - 2**25)
    fires("DiskLow", instance=small.http)
    fires("DiskFull", instance=small.http)
    prometheus.sees('narad_disk_hung{job="narad-tls"} == 0')
    dashboard.shows(prometheus, "narad-tls", "red", "Full or hung disks")
    (disk / "filler").unlink()


def disks_and_clocks_fail() -> None:
    n3.start(CLUSTER)
    (RUN / "n2.clock").write_text("600000")
    disk_hangs_and_fills()
    fires("PartitionFailed", instance=n3.http)
    dashboard.shows(prometheus, "narad", "red", "Failed partitions")
    fires("RecordsDamaged", instance=n3.http)
    n1.ask("topic attach dead --to decaying --from start")
    n3.ask("consume decaying --count 1 --follow")
    fires("ChildLostRecords", child="dead")
    place("decaying", n2)
    prometheus.sees(f'ALERTS{{alertname="NaradRecordsDamaged",instance="{n2.http}"}}')
    fires("ClockSkew", job="narad")
    fires("ClockDoubted", instance=n2.http)


def crash_loop() -> None:
    starts = f'narad_start_time_seconds{{instance="{small.http}"}}'
    for _ in range(4):
        [before] = prometheus.query(f"last_over_time({starts}[15m])")
        small.kill()
        small.start([small])
        # Two starts within one second could have the same time.
        prometheus.sees(f"({starts} > {before['value'][1]}) < time() - 1")
    fires("NodeRestarting", instance=small.http)
    fires("CrashLoop", instance=small.http)
    dashboard.shows(prometheus, "narad-tls", "red", "Restarts in 15 minutes")


def quorum_is_lost() -> None:
    global quiet_at
    # The election after n3's death does not count.
    prometheus.sees('absent(ALERTS{alertname="NaradNoLeader"})')
    quiet_at = time.monotonic()
    # The hard case is the one in which the leader survives.
    leaders = [
        row["metric"]["instance"] for row in prometheus.query("narad_leader > 0")
    ]
    for node in sorted(CLUSTER, key=lambda node: node.http in leaders)[:2]:
        node.kill()
    # This uses the time until the leader steps down.
    crash_loop()
    fires("NoLeader", job="narad")
    dashboard.shows(prometheus, "narad", "red", "Leaders")

    # Without a majority no node is marked dead, so the survivor goes on suspecting.
    [last] = [node for node in CLUSTER if node.process.poll() is None]
    fires("PeerSuspect", lambda: request(last.http, "/v1/topics"), instance=last.http)


def last_node_dies_and_loses_a_file() -> None:
    [last] = [node for node in CLUSTER if node.process.poll() is None]
    # The topic's owner is down, so these records wait in the ingress WAL.
    topic = "decaying" if last is n1 else "flaky"
    last.ask(f"produce {topic} --partition 0 --count 16 --size 512KiB")
    last.kill()
    fires("ClusterDown", job="narad")
    # Warnings are never red, and the count of restarts outlasts the nodes.
    red = set(dashboard.HEALTH_TILES) - {"Warnings", "Restarts in 15 minutes"}
    dashboard.shows(prometheus, "narad", "red", *red, "Nodes that answer")
    dashboard.offers_cluster(prometheus, "narad")

    # All the kills so far have lost nothing.
    assert not prometheus.query("max_over_time(narad_wal_lost_records[15m]) > 0")
    sorted(RUN.glob(f"{last.name}/data/shards/0/wal/*.seg"))[-2].unlink()
    last.start(CLUSTER)
    fires("WalRecordsLost", instance=last.http)


def everything_asked_for_exists() -> None:
    asked = set(re.findall(r"\bnarad_\w+", RULES + dashboard.TEXT))
    missing = asked - set(prometheus.get("label/__name__/values"))
    assert not missing, f"no node has told of {missing}"
    for rule in prometheus.get("rules")["groups"][0]["rules"]:
        assert rule["health"] == "ok", rule
    assert not unfired, f"nothing here causes {unfired}"
    print(f"the {len(asked)} metrics of the rules and the dashboard exist")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    manual.lists_every_alert()
    try:
        start()
        scraper_gets_a_login()
        healthy_cluster_is_quiet()
        queue_is_held_up()
        node_dies()
        disks_and_clocks_fail()
        quorum_is_lost()
        last_node_dies_and_loses_a_file()
        everything_asked_for_exists()
        dashboard.queries_have_data(prometheus)
        manual.lists_every_metric(prometheus)
        manual.queries_have_data(prometheus)
    except Exception:
        for log in sorted(RUN.glob("*/log")):
            print(f"--- {log}", *log.read_text().splitlines()[-8:], sep="\n")
        print("--- alerts", *prometheus.query("ALERTS") or [], sep="\n")
        raise
    finally:
        for server in Server.started:
            server.kill()


if __name__ == "__main__":
    main()
