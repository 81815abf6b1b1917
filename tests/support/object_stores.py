"""Emulators of S3 and Google Cloud Storage on the loopback interface, each with one bucket."""

import logging
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import contextmanager

GCS_SERVER = """
import http.server, sys
from gcp_storage_emulator.server import create_server

http.server.HTTPServer.request_queue_size = 128  # fedscale reads many files at once.
with create_server("127.0.0.1", int(sys.argv[1]), in_memory=True, default_bucket="bucket"):
    print("ready", flush=True)
    sys.stdin.read()
"""


@contextmanager
def s3_bucket():
    """Yield the URI of a folder in a bucket, and the list of all requests to its server."""
    from moto.server import create_backend_app
    from werkzeug.serving import make_server

    application = create_backend_app("s3")
    requests = []

    def count(environ, respond):
        requests.append(environ["REQUEST_METHOD"])
        return application(environ, respond)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, count, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        creation = urllib.request.Request(f"http://127.0.0.1:{server.port}/bucket", method="PUT")
        urllib.request.urlopen(creation, timeout=60).close()
        query = f"endpoint_override=127.0.0.1%3A{server.port}&scheme=http&region=us-east-1"
        yield f"s3://dummy:dummy@bucket/results?{query}", requests
    finally:
        server.shutdown()


@contextmanager
def gcs_bucket():
    """Yield the URI of a folder in a bucket."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    # A server in this process stalls pyarrow's client.
    command = [sys.executable, "-c", GCS_SERVER, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline() == b"ready\n"
        yield f"gs://anonymous@bucket/results?endpoint_override=127.0.0.1%3A{port}&scheme=http"
