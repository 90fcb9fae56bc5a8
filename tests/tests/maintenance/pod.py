"""The pods of the maintenance test: `pod.py client`, `daemon`, `hook` or `database`.

All of them append their observations to one file of the host, as `observations.rs` describes. No client retries.
"""

import functools
import http.client
import json
import os
import random
import signal
import socket
import ssl
import struct
import sys
import threading
import time

ROLE = sys.argv[1]
POD = socket.gethostname()
TIMEOUT = float(os.environ["TIMEOUT_SECONDS"])
OBSERVATIONS = os.open("/test/observations.jsonl", os.O_WRONLY | os.O_APPEND)

ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
DATABASE_PORT = 5432

stopping = threading.Event()


def record(event, **fields):
    line = {"time": time.time(), "pod": POD, "node": os.environ["NODE"], "role": ROLE, "event": event, **fields}
    os.write(OBSERVATIONS, (json.dumps(line) + "\n").encode())


def read(path):
    with open(path) as file:
        return file.read()


def expect(condition, message):
    if not condition:
        raise ValueError(message)


def repeat(probe, interval, attempt):
    """Calls `attempt` until the pod stops. Records each failure, and the number of successes twice a second."""
    count = 0
    slowest = 0
    reported = time.monotonic()
    while not stopping.is_set():
        started = time.monotonic()
        try:
            attempt()
            count += 1
            slowest = max(slowest, time.monotonic() - started)
        except Exception as error:  # noqa: BLE001 (the test sees every failure)
            record("failed", probe=probe, error=f"{error!r} after {time.monotonic() - started:.1f} s")

        if count and time.monotonic() - reported > 0.5:
            record("passed", probe=probe, count=count, slowest=slowest)
            count = 0
            slowest = 0
            reported = time.monotonic()
        stopping.wait(interval)


def look_up(kind):
    """Sends one query for the Service `web`. A resolver library would hide a lost query by sending it again."""
    settings = read("/etc/resolv.conf").split()
    server = settings[settings.index("nameserver") + 1]
    name = b"".join(bytes([len(label)]) + label for label in b"web.default.svc.cluster.local.".split(b"."))
    query = struct.pack("!6H", random.getrandbits(16), 0x0100, 1, 0, 0, 0) + name + struct.pack("!2H", 1, 1)

    with socket.socket(socket.AF_INET, kind) as connection:
        connection.settimeout(TIMEOUT)
        connection.connect((server, 53))
        if kind == socket.SOCK_DGRAM:
            connection.send(query)
            response = connection.recv(512)
        else:
            connection.sendall(struct.pack("!H", len(query)) + query)
            with connection.makefile("rb") as stream:
                response = stream.read(struct.unpack("!H", stream.read(2))[0])

    address = socket.inet_aton(os.environ["WEB_SERVICE_HOST"])
    expect(response[:2] == query[:2] and address in response[len(query) :], f"the response is {response.hex()}")


def request_web():
    with socket.create_connection((os.environ["WEB_SERVICE_HOST"], 80), TIMEOUT) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\nHost: web\r\n\r\n")
        with connection.makefile("rb") as stream:
            response = stream.read()
    expect(b"web-" in response, f"the response is {response!r}")


def write_row():
    """The database may be down, so only its acknowledgements are recorded. The test measures the gaps between them."""
    try:
        with socket.create_connection((os.environ["DB_SERVICE_HOST"], DATABASE_PORT), 1) as connection:
            connection.settimeout(TIMEOUT)
            record("acknowledged", row=int(connection.recv(32)))
    except (OSError, ValueError):
        pass


@functools.cache
def tls_context(ca_pem):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ca_pem)
    return context


def call_api(method, path, body=None):
    """Sends a request on a new connection, with the pod's current CA and token, and returns the response."""
    context = tls_context(read(f"{ACCOUNT}/ca.crt"))
    connection = http.client.HTTPSConnection(os.environ["KUBERNETES_SERVICE_HOST"], timeout=TIMEOUT, context=context)
    headers = {
        "Authorization": f"Bearer {read(f'{ACCOUNT}/token')}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection.request(method, path, body and json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise ValueError(f"{method} {path}: {response.status} {response.read()!r}")
    return response


class WatchedCounter:
    """A counter in a ConfigMap. One thread increments it, and another expects to see each value in a watch."""

    def __init__(self):
        self.metadata = None
        self.written = 0
        self.observed = 0
        self.stream = None
        self.is_created = threading.Event()

    def increment(self):
        if self.metadata is None:
            with call_api("POST", CONFIG_MAPS, {"metadata": {"generateName": "counter-"}}) as response:
                self.metadata = json.load(response)["metadata"]
            self.is_created.set()

        patch = {"data": {"value": str(self.written + 1)}}
        with call_api("PATCH", f"{CONFIG_MAPS}/{self.metadata['name']}", patch) as response:
            response.read()
        self.written += 1

    def observe(self):
        """Reads the next event. A watch that has ended is resumed from the last resource version."""
        self.is_created.wait()
        line = b""
        while not line:
            if self.stream is None:
                selector = f"fieldSelector=metadata.name%3D{self.metadata['name']}"
                query = f"watch=1&timeoutSeconds=20&{selector}&resourceVersion={self.metadata['resourceVersion']}"
                self.stream = call_api("GET", f"{CONFIG_MAPS}?{query}")
            line = self.read_line()

        event = json.loads(line)
        expect(event["type"] == "MODIFIED", f"the event is {event}")
        previous = self.observed
        self.metadata = event["object"]["metadata"]
        self.observed = int(event["object"]["data"]["value"])
        expect(self.observed == previous + 1, f"{self.observed} follows {previous}")

    def read_line(self):
        """Returns nothing if the watch has ended. A watch that stays silent is an error."""
        stream = self.stream
        self.stream = None
        try:
            line = stream.readline()
        except (ConnectionError, ssl.SSLError, http.client.IncompleteRead) as error:
            record("disconnected", error=repr(error))
            return b""

        if not line.endswith(b"\n"):
            return b""
        self.stream = stream
        return line


def run_clients():
    record("started")
    counter = WatchedCounter()
    numbers = iter(range(sys.maxsize))
    probes = [
        ("dns-udp", 0.1, lambda: look_up(socket.SOCK_DGRAM)),
        ("dns-tcp", 0.3, lambda: look_up(socket.SOCK_STREAM)),
        ("web", 0.3, request_web),
        ("api", 0.5, counter.increment),
        ("watch", 0, counter.observe),
        ("database", 0.3, write_row),
        ("log", 0.1, lambda: print(next(numbers), flush=True)),
    ]
    for probe in probes:
        threading.Thread(target=repeat, args=probe, daemon=True).start()

    signal.sigwait([signal.SIGTERM])
    stopping.set()
    record("stopping")


def run_database():
    """Appends a row for each connection, and responds with the row's number once it is durable."""
    with open("/data/rows", "a+") as file:
        file.seek(0)
        rows = file.read().split()
        count = next((index for index, row in enumerate(rows) if row != str(index + 1)), len(rows))
        record("started")
        record("recovered", rows=count)

        listener = socket.create_server(("", DATABASE_PORT))
        listener.settimeout(0.1)
        while signal.SIGTERM not in signal.sigpending():
            try:
                connection, _ = listener.accept()
                with connection:
                    count += 1
                    print(count, file=file, flush=True)
                    os.fsync(file.fileno())
                    connection.sendall(str(count).encode())
            except (TimeoutError, ConnectionError):
                pass
        record("stopping")
        listener.close()

    # These pages are still dirty when the pod has ended, so the volume takes time to unmount.
    with open("/data/checkpoint", "wb") as checkpoint:
        checkpoint.write(bytes(32 << 20))


if ROLE == "hook":
    record("hook")
else:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    if ROLE == "database":
        run_database()
    else:
        run_clients()
    record("stopped")
    os._exit(0)
