"""A local HTTP server from which tests download their files."""

import threading
from functools import cache
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from fedscale.data.builtin import download

PATHS: dict[str, Path] = {}


class Handler(SimpleHTTPRequestHandler):
    def translate_path(self, path):
        return str(PATHS.get(path, ""))

    def log_message(self, *args):
        pass


@cache
def port() -> int:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def serve(path: Path, monkeypatch) -> str:
    """Return the URL of a file, which need not exist. Failed downloads are not retried."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(download, "_RETRIES", 0)
    route = f"/{len(PATHS)}/{path.name}"
    PATHS[route] = path.absolute()
    return f"http://127.0.0.1:{port()}{route}"
