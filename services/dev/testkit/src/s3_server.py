"""Serves moto's S3 with one bucket. Arguments: IP BUCKET [HEADER TO IGNORE...].

Prints the port to standard output when it is ready, and logs each request to standard error.
Uploads fail while the file $PUT_ERROR_FILE holds an S3 error code and an HTTP status.
"""

import io
import logging
import os
import sys
import threading
from pathlib import Path
from urllib.parse import parse_qs

from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server

ip, bucket, *ignored_headers = sys.argv[1:]
s3 = create_backend_app("s3")
assert s3.test_client().put(f"/{bucket}").status_code == 200, "failed to create the bucket"
lock = threading.Lock()
put_error = Path(os.environ["PUT_ERROR_FILE"])


def describe(request):
    query = parse_qs(request["QUERY_STRING"])
    if "list-type" in query:
        return f"LIST /{bucket}/{query.get('prefix', [''])[0]}"
    return f"{request['REQUEST_METHOD']} {request['PATH_INFO']}"


def handle(request, start_response):
    for header in ignored_headers:
        request.pop("HTTP_" + header.upper().replace("-", "_"), None)
    # Receive the body before taking the lock, so that a client that is cut off does not block others.
    request["wsgi.input"] = io.BytesIO(request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0)))
    # moto checks a condition and writes in separate steps. The lock makes them atomic, as in S3.
    with lock:
        print("request", describe(request), file=sys.stderr, flush=True)
        if request["REQUEST_METHOD"] == "PUT" and put_error.exists() and (error := put_error.read_text()):
            code, status = error.split(" ", 1)
            start_response(status, [("Content-Type", "application/xml")])
            return [f"<Error><Code>{code}</Code></Error>".encode()]
        return s3(request, start_response)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = make_server(ip, 0, handle, threaded=True)
print(server.port, flush=True)
server.serve_forever()
