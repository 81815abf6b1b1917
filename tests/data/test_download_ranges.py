"""An interrupted download continues at its first missing byte, and never joins two versions."""

import hashlib
import http.server
import random
import threading

import pytest

from fedscale.data.builtin.download import download

OLD, NEW = (random.Random(seed).randbytes(1000) for seed in (0, 1))
MD5 = hashlib.md5(NEW).hexdigest()


class Handler(http.server.BaseHTTPRequestHandler):
    """Answers each request with the server's next (content, bytes before the interruption)."""

    def do_GET(self):
        content, limit = self.server.responses.pop(0)
        etag = f'"{content[:4].hex()}"'
        start = 0
        if self.headers.get("If-Range", etag) == etag:
            start = int(self.headers.get("Range", "0").removeprefix("bytes=").rstrip("-"))
        self.server.starts.append(start)
        if start >= len(content):
            self.send_error(416)
            return
        self.send_response(206 if start else 200)
        if start:
            total = "*" if self.server.has_etag else len(content)  # A server need not state it.
            self.send_header("Content-Range", f"bytes {start}-{len(content) - 1}/{total}")
        if self.server.has_etag:
            self.send_header("ETag", etag)
        self.send_header("Content-Length", str(len(content) - start))
        self.end_headers()
        self.wfile.write(content[start : start + limit])


CHANGED = [(OLD, 300), (NEW, 1000), (NEW, 1000)]
CASES = {
    "checksum": (MD5, False, [(NEW, 100)] * 10, range(0, 1000, 100)),
    "etag": ("", True, [(NEW, 400)] * 3, [0, 400, 800]),
    "changed with checksum": (MD5, False, CHANGED, [0, 300, 0]),
    "changed with etag": ("", True, CHANGED, [0, 0]),
    "changed without either": ("", False, CHANGED, [0, 0]),
    "shortened": (MD5, False, [(OLD * 2, 1500), *CHANGED[1:]], [0, 1500, 0]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_retry_requests_only_what_is_missing(case, tmp_path, monkeypatch):
    digest, has_etag, responses, starts = CASES[case]
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr("fedscale.data.builtin.download._RETRY_DELAYS_S", (0, 0, 0))
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.responses, server.starts, server.has_etag = list(responses), [], has_etag
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            download(tmp_path / "file", [f"http://127.0.0.1:{server.server_port}"], digest, print)
        finally:
            server.shutdown()
    assert (tmp_path / "file").read_bytes() == NEW
    assert server.starts == list(starts)
