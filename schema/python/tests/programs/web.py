"""A WSGI application. Its path is /WHICH_CLIENT/CALL."""

import os

import narad

topic = os.environ["TOPIC"]
clients = {"unused": narad.BlockingClient(), "used": narad.BlockingClient()}
clients["used"].info()


def application(environ, start_response):
    _, which, call = environ["PATH_INFO"].split("/")
    client = clients.get(which) or narad.BlockingClient()
    if call == "produce":
        client.produce(topic, [narad.Record(which.encode())])
        body = b"stored"
    else:
        (delivery,) = client.consume(topic, 1, wait_ms=60_000)
        body = delivery.record.value
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
