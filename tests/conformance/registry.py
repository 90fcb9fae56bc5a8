"""A read-only image registry for the specs that always pull. It serves tar files in the OCI image layout."""

import http.server
import json
import re
import tarfile


class RegistryServer(http.server.ThreadingHTTPServer):
    """A mirror of every registry on a free loopback port. containerd names the registry in the parameter `ns`."""

    def __init__(self, archives):
        super().__init__(("127.0.0.1", 0), RegistryHandler)
        self.digests = {}  # By full image name.
        self.blobs = {}  # The archive and its member, by digest.
        for path in archives:
            with tarfile.open(path) as archive:
                for member in archive:
                    if member.isfile() and member.name.startswith("blobs/sha256/"):
                        self.blobs[member.name.replace("blobs/sha256/", "sha256:")] = path, member
                    elif member.name == "index.json":
                        for image in json.load(archive.extractfile(member))["manifests"]:
                            self.digests[image.get("annotations", {}).get("io.containerd.image.name")] = image["digest"]


class RegistryHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        request = re.fullmatch(r"/v2/(.+)/(manifests|blobs)/([^/]+)\?ns=(.+)", self.path)
        if not request:
            return self.send_error(404)
        repository, kind, reference, registry = request.groups()
        digest = self.server.digests.get(f"{registry}/{repository}:{reference}", reference)
        if digest not in self.server.blobs:
            return self.send_error(404)

        path, member = self.server.blobs[digest]
        with tarfile.open(path) as archive:
            content = archive.extractfile(member).read()
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Docker-Content-Digest", digest)
        if kind == "manifests":
            self.send_header("Content-Type", json.loads(content)["mediaType"])
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass
