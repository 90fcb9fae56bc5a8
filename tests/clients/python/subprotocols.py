"""Tests every WebSocket subprotocol of exec, attach, port-forward, logs and watch with websocket-client.

Run as `subprotocols.py POD` with KUBECONFIG set. POD's first container must have a shell, and echo on port 9000.
Expected values follow upstream's `wsstream` package.
"""

import base64
import json
import sys

import websocket
from kubernetes import client, config
from kubernetes.stream import portforward
from websocket import ABNF

TEXT, BINARY = ABNF.OPCODE_TEXT, ABNF.OPCODE_BINARY
TIMEOUT_SECONDS = 60
NOT_UTF8 = b"\xff\xfe\x00"

config.load_kube_config()
settings = client.Configuration.get_default_copy()
core = client.CoreV1Api()


def equal(actual, expected, case):
    if actual != expected:
        raise AssertionError(f"{case}: {actual!r} instead of {expected!r}")


def connect(path, protocols, certificate=True, **options):
    tls = {"ca_certs": settings.ssl_ca_cert}
    if certificate:
        tls |= {"certfile": settings.cert_file, "keyfile": settings.key_file}
    url = f"{settings.host.replace('https', 'wss', 1)}{path}"
    return websocket.create_connection(url, TIMEOUT_SECONDS, subprotocols=protocols, sslopt=tls, **options)


def refused(code, path, protocols, **options):
    try:
        connect(path, protocols, **options)
    except websocket.WebSocketBadStatusException as error:
        return equal(error.status_code, code, f"{path} {protocols}")
    raise AssertionError(f"{path} {protocols} was accepted")


class ChannelSession:
    """Sends and receives messages that start with a channel number."""

    def __init__(self, path, protocol):
        self.socket = connect(path, protocol and [protocol])
        self.base64 = "base64" in (protocol or "")

    def send(self, channel, data, opcode):
        message = b"%d" % channel + base64.b64encode(data) if self.base64 else bytes([channel]) + data
        self.socket.send(message, opcode)

    def receive(self):
        """Returns a channel and its data, or None at the end."""
        opcode, message = self.socket.recv_data()
        if opcode == ABNF.OPCODE_CLOSE:
            return None
        equal(opcode, TEXT if self.base64 else BINARY, "frame type")
        return (message[0] - ord("0"), base64.b64decode(message[1:])) if self.base64 else (message[0], message[1:])

    def rest(self):
        """Returns the data of each channel until the end."""
        channels = {}
        while received := self.receive():
            channels[received[0]] = channels.get(received[0], b"") + received[1]
        return channels


def execute(pod):
    path = f"{pod}/exec?stdin=1&stdout=1&command=sh&command=-c&command=head+-c+6%3Bexit+3"
    for prefix in [None, "", "base64.", "v4.", "v4.base64.", "v5."]:
        protocol = None if prefix is None else f"{prefix}channel.k8s.io"
        session = ChannelSession(path, protocol)
        equal(session.receive(), (1, b""), protocol)
        session.send(0, NOT_UTF8, TEXT)
        session.send(0, NOT_UTF8, BINARY)
        channels = session.rest()
        equal(channels[1], NOT_UTF8 * 2, protocol)
        equal(b"exit code 3" in channels[3], True, f"{protocol} {channels}")
        equal(channels[3].startswith(b"{"), (prefix or "").startswith("v"), f"{protocol} {channels}")
    session = ChannelSession(f"{pod}/exec?stdin=1&stdout=1&command=cat", "v5.channel.k8s.io")
    session.send(0, b"all", BINARY)
    session.socket.send(b"\xff\x00", TEXT)
    equal(session.rest()[1], b"all", "closing stdin")
    equal(connect(path, ["channel.k8s.io", "v4.channel.k8s.io"]).subprotocol, "channel.k8s.io", "order")
    refused(403, path, ["v3.channel.k8s.io"])
    equal(ChannelSession(f"{pod}/attach?stderr=1", "base64.channel.k8s.io").receive(), (2, b""), "attach")


def forward(pod, name):
    for protocol in [None, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"]:
        session = ChannelSession(f"{pod}/portforward?ports=9000", protocol)
        port = (9000).to_bytes(2, "little")
        equal([session.receive(), session.receive()], [(0, port), (1, port)], protocol)
        for opcode in (TEXT, BINARY):
            session.send(0, b"\xff", opcode)
            equal(session.receive(), (0, b"\xff"), protocol)
    refused(400, f"{pod}/portforward", ["v4.channel.k8s.io"])
    forwarded = portforward(core.connect_get_namespaced_pod_portforward, name, "default", ports="9000").socket(9000)
    forwarded.settimeout(TIMEOUT_SECONDS)
    forwarded.sendall(b"!")
    equal(forwarded.recv(1), b"!", "the official client")
    forwarded.close()


def logs(pod):
    path = f"{pod}/log?tailLines=1"
    for protocols, opcode, line in [
        (None, BINARY, b"ready\n"),
        (["binary.k8s.io"], BINARY, b"ready\n"),
        (["base64.binary.k8s.io"], TEXT, b"cmVhZHkK"),
    ]:
        socket = connect(path, protocols)
        expected = [(opcode, b""), (opcode, line), (ABNF.OPCODE_CLOSE, (1000).to_bytes(2, "big"))]
        equal([socket.recv_data() for _ in expected], expected, protocols)
    refused(403, path, ["channel.k8s.io"])


def watch():
    path = "/api/v1/namespaces/kube-public/configmaps?watch=1&fieldSelector=metadata.name%3Dcluster-info"
    opcode, event = connect(path, None, header=["Accept: application/vnd.kubernetes.protobuf"]).recv_data()
    equal((opcode, event[:7]), (BINARY, b"\x0a\x05ADDED"), "protobuf")

    account = {"kind": "ServiceAccount", "name": "browser", "namespace": "default"}
    core.create_namespaced_service_account("default", {"metadata": {"name": "browser"}})
    binding = {"metadata": {"name": "browser"}, "roleRef": {"kind": "ClusterRole", "name": "view"}}
    client.RbacAuthorizationV1Api().create_namespaced_role_binding("kube-public", binding | {"subjects": [account]})
    request = {"spec": {"audiences": []}}
    token = core.create_namespaced_service_account_token("browser", "default", request).status.token
    bearer = "base64url.bearer.authorization.k8s.io." + base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")
    socket = connect(path, [bearer, "undefined"], certificate=False)
    opcode, event = socket.recv_data()
    equal((socket.subprotocol, opcode, json.loads(event)["type"]), ("undefined", TEXT, "ADDED"), "token")
    refused(401, path, [bearer], certificate=False)


def main():
    watch()
    print("ok: watch", flush=True)
    for name in sys.argv[1:]:
        pod = f"/api/v1/namespaces/default/pods/{name}"
        execute(pod)
        forward(pod, name)
        logs(pod)
        print("ok: exec, attach, port-forward and logs", flush=True)
    print("done", flush=True)


main()
