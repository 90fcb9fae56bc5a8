"""Starts the daemons of the test. They end with the test's PID namespace."""

import os
import socket
import subprocess
import sys
import time

START_TIMEOUT_SECONDS = 1200


def start(name, command, environment=None):
    """Starts a process whose output goes to the log file `name`."""
    with open(f"/run/logs/{name}.log", "a") as log:
        return subprocess.Popen(
            command, stdout=log, stderr=subprocess.STDOUT, env={**os.environ, **(environment or {})}
        )


def wait_for_port(port, process):
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        try:
            return socket.create_connection(("127.0.0.1", port)).close()
        except OSError:
            time.sleep(0.5)
    sys.exit(f"{process.args} did not start")
