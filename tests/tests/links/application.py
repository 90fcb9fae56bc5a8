"""The application behind the links. It speaks HTTP/1.1 on port 8080, and only HTTP/2 on port 8081.

A path that `Http1Handler` does not know gets a description of its request. The application allows every origin and
checks no credentials, so each refusal is the edge's.
"""

import base64
import hashlib
import http.server
import json
import os
import socket
import socketserver
import threading

PAGE = """<!doctype html><html lang="en"><title>Shop</title><link rel="icon" href="data:,">
<h1>Shop</h1><p id="socket"></p><p id="order"></p>
<script type="module">
const show = (id, text) => (document.getElementById(id).textContent = text);
const socket = new WebSocket(`wss://${location.host}/socket`);
socket.onopen = () => socket.send("hello");
socket.onmessage = (event) => show("socket", event.data);
socket.onclose = () => show("socket", "The socket has closed");

// Its content type makes the browser send a preflight, which has no cookie.
const request = { method: "POST", credentials: "include", headers: { "content-type": "application/json" }, body: "{}" };
const { headers } = await (await fetch("%s/orders", request)).json();
show("order", `${headers["roadstead-user"]} has ordered at ${headers.host}`);
</script></html>"""

# From RFC 6455.
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
FINAL_TEXT_FRAME = 0x81

# From RFC 9113 and RFC 7541.
PREFACE_BYTES = 24
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, ACK, END_HEADERS = 1, 1, 4
STATUS_200 = b"\x88"

stream_releases = threading.Semaphore(0)


class Http1Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        path, _, query = self.path.partition("?")
        match path:
            case "/":
                self.respond(PAGE % os.environ.get("LINK_API_URL", ""), {"content-type": "text/html"})
            case "/script.js":
                self.respond("// private", {"content-type": "text/javascript", "cache-control": "max-age=600"})
            case "/socket":
                self.echo_messages()
            case "/stream":
                self.stream()
            case "/release":
                stream_releases.release()
                self.respond("released")
            case "/bytes":
                self.respond("x" * int(query))
            case "/connect":
                self.respond(try_connection(query))
            case "/close":
                self.respond(self.describe(), {"connection": "close"})
            case _:
                self.respond(self.describe())

    def do_POST(self):
        self.respond(self.describe())

    def do_OPTIONS(self):
        self.respond("", {"access-control-allow-headers": "content-type"})

    def describe(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        return json.dumps(
            {
                "pod": socket.gethostname(),
                "node": os.environ["NODE"],
                "links": {name: url for name, url in os.environ.items() if name.startswith("LINK_")},
                "headers": {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers},
                "sha256": hashlib.sha256(body).hexdigest(),
            }
        )

    def send_head(self, status, headers):
        if origin := self.headers["origin"]:
            headers = {**headers, "access-control-allow-origin": origin, "access-control-allow-credentials": "true"}
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def respond(self, text, headers=()):
        body = text.encode()
        self.send_head(200, {"content-type": "text/plain", "content-length": len(body), **dict(headers)})
        self.wfile.write(body)

    def stream(self):
        """Sends the second chunk only after a request for `/release`."""
        self.send_head(200, {"transfer-encoding": "chunked"})
        self.wfile.write(b"5\r\nfirst\r\n")
        stream_releases.acquire()
        self.wfile.write(b"6\r\nsecond\r\n0\r\n\r\n")

    def echo_messages(self):
        """Returns each message with the visitor's name. Both together must be shorter than 126 bytes."""
        digest = hashlib.sha1((self.headers["sec-websocket-key"] + WEBSOCKET_GUID).encode()).digest()
        accept = base64.b64encode(digest).decode()
        self.send_head(101, {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-accept": accept})
        self.close_connection = True

        while len(head := self.rfile.read(6)) == 6 and head[0] == FINAL_TEXT_FRAME:
            mask = head[2:]
            text = bytes(byte ^ mask[index % 4] for index, byte in enumerate(self.rfile.read(head[1] & 0x7F)))
            reply = f"{self.headers['roadstead-user']} says ".encode() + text
            self.wfile.write(bytes([FINAL_TEXT_FRAME, len(reply)]) + reply)


def try_connection(address):
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=5).close()
    except OSError as error:
        return type(error).__name__
    return "connected"


class Http2Handler(socketserver.StreamRequestHandler):
    """Gives every request the same response, so it need not decode any header."""

    def handle(self):
        self.rfile.read(PREFACE_BYTES)
        self.send_frame(SETTINGS, 0, bytes(4), b"")
        while len(head := self.rfile.read(9)) == 9:
            self.rfile.read(int.from_bytes(head[:3], "big"))
            kind, flags, stream = head[3], head[4], head[5:]
            if kind == SETTINGS and not flags & ACK:
                self.send_frame(SETTINGS, ACK, stream, b"")
            elif kind == HEADERS:
                self.send_frame(HEADERS, END_HEADERS, stream, STATUS_200)
                self.send_frame(DATA, END_STREAM, stream, b"served over HTTP/2")

    def send_frame(self, kind, flags, stream, payload):
        self.wfile.write(len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream + payload)


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 128


if __name__ == "__main__":
    threading.Thread(target=Server(("", 8081), Http2Handler).serve_forever).start()
    Server(("", 8080), Http1Handler).serve_forever()
