"""Signed calls: keys, grants, the audit log, and a proxy."""

import json
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest

import raw
from manual import blocks, started
from nodes import ROOT, Node, until
from queues import MIB, Key, Queue, add_user, bodies, connect, in_one_protocol, refused

MISMATCH = "SignatureDoesNotMatch"
UNKNOWN_KEY = "InvalidClientTokenId"
denied = partial(refused, "AccessDenied", status=403)


def in_clear(node: Node) -> str:
    return f"http://127.0.0.1:{node.http_port}"


def with_tls(node: Node, key: Key, url: str = "") -> Any:
    return connect(url or node.url, key, str(node.directory / "certs/ca.crt"))


def audit(node: Node, user: str) -> list[dict[str, Any]]:
    whole = node.log().split("\n")[:-1]
    events = [json.loads(line.split("audit: ", 1)[1]) for line in whole if "audit: " in line]
    return [event for event in events if event["who"].removeprefix("user:") == user]


def test_each_action_needs_its_grant(secure: Node, name: str) -> None:
    keys = {
        grant: add_user(secure, f"{name}-{grant}", f"{grant}:{name}*") for grant in ("create", "produce", "consume")
    }
    creator, producer, consumer = (Queue(with_tls(secure, key), name) for key in keys.values())
    Queue.create(creator.sqs, name)
    producer.send("x")
    [message] = consumer.take()
    assert message["Attributes"]["SenderId"] == f"{name}-produce"
    needs = {
        producer: [lambda queue: queue.send("x"), lambda queue: queue.fill("x")],
        consumer: [
            lambda queue: queue.hide(message, 0),
            lambda queue: queue.release(message),
            lambda queue: queue.delete(message),
            lambda queue: queue.poll(),
        ],
        creator: [
            lambda queue: Queue.create(queue.sqs, name),
            lambda queue: queue.set(DelaySeconds=1),
            lambda queue: queue.tag_queue(Tags={"a": "b"}),
            lambda queue: queue.untag_queue(TagKeys=["a"]),
            lambda queue: queue.add_permission(Label="a", AWSAccountIds=["111122223333"], Actions=["*"]),
            lambda queue: queue.remove_permission(Label="a"),
            lambda queue: queue.purge_queue(),
            lambda queue: queue.delete_queue(),
        ],
    }
    for queue in needs:
        assert queue.attributes()["QueueArn"] == queue.arn and queue.tags() == {}
        assert queue.sqs.list_queues(QueueNamePrefix=name)["QueueUrls"] == [queue.url]
    for allowed, actions in needs.items():
        for action in actions:
            for other in producer, consumer:
                if other is not allowed:
                    with denied():
                        action(other)
            action(allowed)
    with denied():
        Queue.create(creator.sqs, f"other-{name}")


@in_one_protocol
def test_a_task_has_the_grants_of_its_user(secure: Node, name: str) -> None:
    admin = connect(in_clear(secure), add_user(secure, f"{name}-admin", "admin"))
    dead = Queue.create(admin, f"{name}-dead")
    queue = Queue.create(admin, name, RedrivePolicy=dead.as_target())
    queue.send("x")
    queue.take(VisibilityTimeout=0)
    assert queue.poll() == []
    dead.settles_at(1)
    key = add_user(secure, name, f"produce:{dead.name}")
    tasks = raw.Tasks(Queue(connect(in_clear(secure), key), dead.name), key)
    for action in tasks.start, tasks.listed:
        with denied():
            action()
    secure.narad("user", "grant", name, f"consume:{dead.name}")
    with denied():
        tasks.start(DestinationArn=queue.arn)
    tasks.start()
    assert "produce" in tasks.reaches("FAILED", 0)["FailureReason"]
    secure.narad("user", "grant", name, f"produce:{name}")
    tasks.start()
    assert bodies(queue.take()) == ["x"]


def test_a_key_from_its_first_call_to_its_replacement(secure: Node, name: str) -> None:
    key = add_user(secure, name, *(f"{grant}:{name}*" for grant in ("create", "produce", "consume")))
    secure.narad("user", "quota", name, "--partitions", "3")
    queue = Queue.create(with_tls(secure, key), name)
    with refused("OverLimit", "quota", 403):
        Queue.create(queue.sqs, f"{name}.fifo")
    # A connection without a login may send only 64 KiB.
    Queue(with_tls(secure, key), name).send("&" * MIB)

    def is_refusal_logged() -> bool:
        with refused(MISMATCH, status=403):
            Queue(with_tls(secure, (key[0], key[1][::-1])), name).delete_queue()
        logins = [event for event in audit(secure, "nobody") if event["event"] == "login"]
        return ("wrong_secret", name) in [(event["outcome"], event["what"]["user"]) for event in logins]

    # The log takes only so many refusals a second.
    until(is_refusal_logged)

    replaced = json.loads(secure.narad("--json", "user", "passwd", name, "--access-key"))
    new_key = replaced["access_key_id"], replaced["secret_access_key"]
    with refused(UNKNOWN_KEY, status=403):
        queue.delete_queue()
    queue = Queue(with_tls(secure, new_key), name)
    assert len(queue.take()[0]["Body"]) == MIB
    queue.delete_queue()
    until(lambda: "delete_topic" in json.dumps(audit(secure, name)))
    shown = secure.log() + secure.narad("--json", "user", "list") + secure.http.get("/v1/users").text
    assert key[1] not in shown and new_key[1] not in shown


def dated(signer: Any, minutes: int, **options: Any) -> Any:
    """A signer whose clock is ahead by so much."""

    class Dated(signer):
        def _modify_request_before_signing(self, request: AWSRequest) -> None:
            request.context["timestamp"] = f"{datetime.now(UTC) + timedelta(minutes=minutes):%Y%m%dT%H%M%SZ}"
            super()._modify_request_before_signing(request)

    return partial(Dated, **options)


def test_only_the_call_that_was_signed_is_carried_out(secure: Node, name: str) -> None:
    url, key = in_clear(secure), add_user(secure, name, "admin")
    queue = Queue.create(connect(url, key), name)
    call = partial(raw.request, url, "SendMessage", QueueUrl=name, MessageBody="signed")
    other_body, other_action, other_query = (raw.signed(call(), key) for _ in range(3))
    other_body.data = other_body.data.replace(b"signed", b"forged")
    other_action.data = other_action.data.replace(b"SendMessage", b"DeleteQueue")
    del other_action.headers["X-Amz-Target"]
    if other_action.data == other_query.data:
        other_action.headers["X-Amz-Target"] = "AmazonSQS.DeleteQueue"
    other_query.url += "?DelaySeconds=1"

    def presigned(minutes: int, valid_s: int) -> AWSRequest:
        params = {"Action": "SendMessage", "MessageBody": "a b+é"}
        return raw.signed(
            AWSRequest("GET", queue.url, params=params), key, dated(SigV4QueryAuth, minutes, expires=valid_s)
        )

    other_link = presigned(0, 3_600)
    other_link.url = other_link.url.replace("SendMessage", "DeleteQueue")
    skewed = [raw.signed(call(), key, dated(SigV4Auth, minutes)) for minutes in (-16, 25)]
    for bad in other_body, other_action, other_query, other_link, presigned(-2, 60), *skewed:
        assert raw.outcome(raw.send(bad)) == (403, MISMATCH)
    assert raw.outcome(raw.send(call())) == (403, "MissingAuthenticationToken")
    assert raw.outcome(raw.send(raw.signed(call(), ("AKIAUNKNOWN", key[1])))) == (403, UNKNOWN_KEY)
    for good in raw.signed(call(), key, dated(SigV4Auth, -5)), presigned(-30, 3_600):
        assert raw.outcome(raw.send(good)) == (200, "")
    assert sorted(bodies(queue.take(2))) == ["a b+é", "signed"]
    queue.settles_at(0, hidden=2)


def test_any_key_or_none_passes_without_logins(node: Node, name: str) -> None:
    queue = Queue.create(connect(node.url, ("AKIAWHOEVER", "whatever")), name)
    call = partial(raw.request, node.url, "SendMessage", QueueUrl=name, MessageBody="x")
    for one in call(), raw.signed(call(), ("other", "key"), dated(SigV4Auth, -600)):
        assert raw.outcome(raw.send(one)) == (200, "")
    queue.settles_at(2)


@pytest.fixture
def proxy(secure: Node, tmp_path: Path) -> Iterator[tuple[str, str]]:
    """The URLs of an nginx that ends TLS: one set up as in the manual, and one that rewrites `Host`."""
    port = int(subprocess.check_output([ROOT / "scripts/lib/ports.sh", tmp_path]))
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    [location] = blocks("Behind nginx", "nginx", secure)
    location = location.replace(f"{in_clear(secure)};", 'http://narad; proxy_set_header Connection "";')
    (tmp_path / "nginx.conf").write_text(
        f"""daemon off; master_process off; pid pid; events {{}}
        http {{
            access_log off; {temporary}
            ssl_certificate {secure.directory}/certs/node.n1.crt;
            ssl_certificate_key {secure.directory}/certs/node.n1.key;
            upstream narad {{ server 127.0.0.1:{secure.http_port}; keepalive 1; }}
            server {{ listen 127.0.0.1:{port} ssl; {location} }}
            server {{ listen 127.0.0.1:{port + 1} ssl; {location.replace("$http_host", "$proxy_host")} }}
        }}"""
    )
    with started("nginx", "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr") as nginx:
        # It writes this file when it listens.
        until(lambda: (tmp_path / "pid").exists() or nginx.poll() is not None)
        assert nginx.poll() is None
        yield f"https://127.0.0.1:{port}", f"https://127.0.0.1:{port + 1}"


@in_one_protocol
def test_users_share_a_connection_of_nginx(secure: Node, proxy: tuple[str, str], name: str) -> None:
    users = [f"{name}-ann", f"{name}-bob"]
    keys = [add_user(secure, user, f"create:{user}", f"produce:{name}*", f"consume:{user}") for user in users]
    ann, bob = (Queue.create(with_tls(secure, key, proxy[0]), user) for key, user in zip(keys, users, strict=True))
    assert ann.url.startswith(f"{proxy[0]}/")

    def have_shared() -> set[str]:
        for queue in ann, bob:
            queue.tag_queue(Tags={"a": "b"})
        return set.intersection(*({event["from"] for event in audit(secure, user)} for user in users))

    until(have_shared)
    anns_by_bob = Queue(bob.sqs, ann.name)
    anns_by_bob.send("&" * MIB)
    [message] = ann.take()
    assert (message["Attributes"]["SenderId"], len(message["Body"])) == (users[1], MIB)
    with denied():
        anns_by_bob.delete(message)
    # Each of these follows a good call of Ann's on the same connection.
    ann.tags()
    with refused(MISMATCH, status=403):
        Queue(with_tls(secure, (keys[0][0], keys[1][1]), proxy[0]), ann.name).delete(message)
    ann.tags()
    with secure.client(event_hooks={}) as unsigned:
        answer = unsigned.get(ann.url, params={"Action": "DeleteQueue"})
    assert raw.outcome(answer) == (403, "MissingAuthenticationToken")
    with refused(MISMATCH, "a proxy must pass on Host", 403):
        Queue(with_tls(secure, keys[0], proxy[1]), ann.name).delete(message)
    ann.settles_at(0, hidden=1)
