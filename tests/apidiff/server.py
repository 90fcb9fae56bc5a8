"""A client for the API server of a kubeconfig. It keeps one connection per thread."""

import base64
import http.client
import json
import os
import socket
import ssl
import tempfile
import threading
import time
import urllib.parse
from dataclasses import dataclass, replace

import yaml

import protobuf

JSON = "application/json"


@dataclass
class Request:
    method: str
    path: str
    body: object = None  # Bytes are sent unchanged, and other values as JSON or protobuf.
    headers: dict = None
    as_protobuf: bool = False


@dataclass
class Response:
    code: int  # 0 if the connection failed.
    text: str
    warnings: list
    media: str = ""

    @property
    def ok(self):
        return 200 <= self.code < 300

    def json(self):
        return json.loads(self.text)


class _Connection(http.client.HTTPConnection):
    """A TLS connection whose server name differs from its address, which HTTPSConnection does not support."""

    def __init__(self, host, port, context, name):
        super().__init__(host, port, timeout=90)
        self._context, self._name = context, name

    def connect(self):
        plain = socket.create_connection((self.host, self.port), self.timeout)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = self._context.wrap_socket(plain, server_hostname=self._name)


def _pem(section, key, directory):
    if key + "-data" in section:
        return base64.b64decode(section[key + "-data"])
    if key in section:
        with open(os.path.join(directory, section[key]), "rb") as file:
            return file.read()
    return None


class Server:
    def __init__(self, kubeconfig):
        with open(kubeconfig) as file:
            config = yaml.safe_load(file)

        def entry(kind, name):
            return next(e[kind] for e in config[kind + "s"] if e["name"] == name)

        context = entry("context", config["current-context"])
        cluster, user = entry("cluster", context["cluster"]), entry("user", context["user"])
        directory = os.path.dirname(kubeconfig)
        url = urllib.parse.urlsplit(cluster["server"])
        tls = ssl.create_default_context(cadata=_pem(cluster, "certificate-authority", directory).decode())
        certificate = _pem(user, "client-certificate", directory)
        if certificate:
            with tempfile.NamedTemporaryFile() as both:
                both.write(certificate + b"\n" + _pem(user, "client-key", directory))
                both.flush()
                tls.load_cert_chain(both.name)
        self._dial = (url.hostname, url.port or 443, tls, cluster.get("tls-server-name", url.hostname))
        self._headers = {"User-Agent": "apidiff", "Accept": JSON}
        if "token" in user:
            self._headers["Authorization"] = "Bearer " + user["token"]
        self._local = threading.local()

    def _once(self, request):
        if not hasattr(self._local, "connection"):
            self._local.connection = _Connection(*self._dial)
        connection, body, headers = self._local.connection, request.body, dict(self._headers)
        if request.as_protobuf:
            headers["Content-Type"] = protobuf.MEDIA_TYPE
            body = protobuf.encode(body)
        elif body is not None:
            headers["Content-Type"] = JSON
            body = body if isinstance(body, bytes) else json.dumps(body, separators=(",", ":")).encode()
        headers.update(request.headers or {})
        try:
            connection.request(request.method, request.path, body, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return Response(0, repr(error), [])
        media = response.headers.get("Content-Type", "").split(";")[0]
        return Response(response.status, text, response.headers.get_all("Warning") or [], media)

    def send(self, request):
        """Sends a request. Retries the failures that a busy machine causes: a closed connection, 429 and 504."""
        for pause in (0, 1, None):
            response = self._once(request)
            if response.code not in (0, 429, 504) or pause is None:
                return response
            time.sleep(pause)

    def get(self, path, **headers):
        response = self.send(Request("GET", path, headers=headers))
        if not response.ok:
            raise LookupError(f"GET {path}: {response.code} {response.text[:200]}")
        return response.json()


class TranslatingServer(Server):
    """A server that has the stable form of beta APIs. `promoted` maps each beta API version to the stable one."""

    def __init__(self, kubeconfig, promoted):
        super().__init__(kubeconfig)
        self._promoted = promoted

    def send(self, request):
        beta = "/".join(request.path.split("/")[2:4])
        stable = self._promoted.get(beta)
        if not stable:
            return super().send(request)

        body = json.loads(json.dumps(request.body).replace(beta, stable))
        response = super().send(replace(request, path=request.path.replace(beta, stable), body=body))
        return replace(response, text=response.text.replace(stable, beta))
