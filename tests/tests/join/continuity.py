"""A pod's client for continuity.rs. Ten times per second it makes four requests, without retries, and logs one
numbered line of 8 kB with their results."""

import http.client
import itertools
import os
import socket
import ssl
import time

TIMEOUT_SECONDS = 10
TLS = ssl.create_default_context(cadata=os.environ["CA"])
NAME = b"\x05there\x07default\x03svc\x07cluster\x05local\x00"
QUERY = b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00" + NAME + b"\x00\x01\x00\x01"


def look_up():
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(TIMEOUT_SECONDS)
        resolver.connect(("10.96.0.10", 53))
        resolver.send(QUERY)
        response = resolver.recv(512)
    assert socket.inet_ntoa(response[-4:]) == os.environ["SERVICE_IP"], response


def get(connection, path):
    connection.request("GET", path, headers={"Authorization": "Bearer " + os.environ["TOKEN"]})
    response = connection.getresponse()
    response.read()
    assert response.status == 200, response.status


def connect_to_api():
    return http.client.HTTPSConnection("10.96.0.1", timeout=TIMEOUT_SECONDS, context=TLS)


def result_of(request):
    try:
        request()
        return "ok"
    except Exception as error:  # noqa: BLE001 (the test sees every failure)
        return repr(error)


kept = connect_to_api()
kept.connect()
kept.auto_open = False
REQUESTS = {
    "dns": look_up,
    "service": lambda: get(http.client.HTTPConnection(os.environ["SERVICE_IP"], timeout=TIMEOUT_SECONDS), "/"),
    "api": lambda: get(connect_to_api(), "/version"),
    "kept": lambda: get(kept, "/version"),
}

for number in itertools.count():
    # Requests to a hibernated cluster would only wait for their timeout.
    if os.path.exists(os.environ["OUTAGE_FILE"]):
        REQUESTS = {name: REQUESTS[name] for name in ("dns", "service")}
    results = " ".join(f"{name}={result_of(request)}" for name, request in REQUESTS.items())
    print(f"{number} {results}".ljust(8000), flush=True)
    time.sleep(0.1)
