"""HTTP downloads: concurrent processes download once, and partial files are never read."""

import contextlib
import hashlib
import http.server
import os
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from huggingface_hub import constants
from rich.filesize import decimal

from fedscale import __version__
from fedscale.data.builtin import sources
from fedscale.data.builtin.download import download, download_size, unpack
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.builtin.origins import HubRepository
from fedscale.data.builtin.sources import DataUnavailableError
from tests.support import tiny_datasets as tiny
from tests.support.served_files import serve

COMMIT = "c" * 40


class Server:
    """A local file server that logs requests and can truncate or stall its responses."""

    def __init__(self, folder: Path) -> None:
        server, self.requests, self.behave = self, [], "whole"
        self.script = []  # the next requests' behaviours, HTTP statuses or (status, headers)

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self):
                server.requests.append(self.path)
                server.headers = self.headers
                if server.script:
                    server.behave = server.script.pop(0)
                if isinstance(server.behave, tuple):
                    status, headers = server.behave
                    self.send_response(status)
                    for name, value in {**headers, "Content-Length": "0"}.items():
                        self.send_header(name, value)
                    self.end_headers()
                    return
                if isinstance(server.behave, int):
                    self.send_error(server.behave)
                    return
                content = (folder / self.path.removeprefix("/")).read_bytes()
                self.send_response(200)
                self.close_connection = True
                if server.behave == "chunks":
                    self.send_header("Transfer-Encoding", "chunked")
                    self.end_headers()
                    self.wfile.write(b"%x\r\n" % len(content) + content[: len(content) // 2])
                    return
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content[: len(content) // 2])
                self.wfile.flush()
                if server.behave == "stall":
                    server.stalled.set()
                    server.resume.wait(60)
                if server.behave in ("whole", "slow"):
                    time.sleep(0.2 if server.behave == "slow" else 0)
                    self.wfile.write(content[len(content) // 2 :])

            def do_HEAD(self):
                file = folder / self.path.removeprefix("/")
                if not file.is_file():
                    self.send_error(404)
                    return
                self.send_response(200)
                self.send_header("X-Repo-Commit", COMMIT)  # The Hub's client needs these two.
                self.send_header("ETag", hashlib.sha256(file.read_bytes()).hexdigest())
                size = file.stat().st_size
                self.send_header("Content-Length", str(size))
                self.end_headers()

            def log_message(self, *args):
                pass

        self.stalled, self.resume = threading.Event(), threading.Event()
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.address = f"http://127.0.0.1:{self.server.server_port}/"


@pytest.fixture
def svhn(tmp_path, monkeypatch):
    """A server of SVHN's two files: (server, listing, content, root)."""
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "my data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.setenv(name, "127.0.0.1")
    monkeypatch.setattr("pooch.core.time", SimpleNamespace(sleep=lambda _: None))
    content = tiny.svhn(tmp_path / "origin")
    server = Server(tmp_path / "origin")
    listing = [
        (path.name, [server.address + path.name], hashlib.md5(path.read_bytes()).hexdigest())
        for path in sorted((tmp_path / "origin").iterdir())
    ]
    monkeypatch.setattr(sources, "remote", lambda kind: listing)
    yield server, listing, content, tmp_path / "my data"
    server.resume.set()
    server.server.shutdown()
    server.server.server_close()


def start(listing, code: str) -> subprocess.Popen:
    head = f"from fedscale.data.builtin import sources; sources.remote = lambda kind: {listing!r}\n"
    return subprocess.Popen(
        [sys.executable, "-c", head + code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )


@pytest.mark.slow
def test_concurrent_processes_download_once(svhn):
    server, listing, content, root = svhn
    server.behave = "slow"
    code = (  # Forking saves four starts of Python.
        "import multiprocessing, pooch, scipy.io\n"
        "context = multiprocessing.get_context('fork'); barrier = context.Barrier(5)\n"
        "def load(_): barrier.wait(); return sources.load('svhn', True)[1].tolist()\n"
        "with context.Pool(5) as pool: print(pool.map(load, range(5), chunksize=1))"
    )
    answers, _ = start(listing, code).communicate(timeout=120)
    assert answers == f"{5 * [content[True][1].tolist()]}\n".encode()
    assert sorted(server.requests) == ["/test_32x32.mat", "/train_32x32.mat"]
    assert {path.name for path in root.iterdir()} <= {"svhn", ".svhn.lock"}


@pytest.mark.parametrize("behave", ["cut", "chunks"])
def test_interrupted_download_fails_cleanly_and_can_be_retried(svhn, behave):
    server, _, content, root = svhn
    server.behave = behave
    with pytest.raises(DataUnavailableError, match="download failed") as caught:
        sources.load("svhn", True)
    assert "\n" not in str(caught.value)
    assert sources.find("svhn") is None
    assert {path.name for path in root.iterdir()} <= {".svhn.lock"}
    server.behave = "whole"
    assert np.array_equal(sources.load("svhn", True)[0], content[True][0])


def test_a_failed_transfer_is_retried_twice(svhn, tmp_path):
    server, [(file, addresses, md5), _], *_ = svhn
    server.script = ["cut", 503, "whole"]
    download(tmp_path / file, addresses, md5, print)
    assert (tmp_path / file).read_bytes() == (tmp_path / "origin" / file).read_bytes()
    server.requests.clear()
    server.behave = 503
    with pytest.raises(OSError, match="503"):
        download(tmp_path / "other", addresses, md5, print)
    assert len(server.requests) == 3


def test_the_error_says_where_to_put_the_files(svhn):
    server, listing, content, root = svhn
    server.behave = 429
    with pytest.raises(DataUnavailableError, match="429") as caught:
        sources.load("svhn", True)
    assert listing[0][1][0] in str(caught.value)
    assert f"put train_32x32.mat and test_32x32.mat into {root / 'svhn'}" in str(caught.value)
    (root.parent / "origin").rename(root / "svhn")
    assert np.array_equal(sources.load("svhn", True)[0], content[True][0])


def test_downloaded_files_have_the_usual_permissions(svhn, tmp_path):
    (tmp_path / "usual").touch()
    modes = {file.stat().st_mode for file in sources.fetch("svhn").iterdir()}
    assert modes == {(tmp_path / "usual").stat().st_mode}


def test_a_file_on_the_hub_is_verified_and_stored_once(svhn, tmp_path, monkeypatch):
    server, listing, content, root = svhn
    endpoint = server.address.rstrip("/")
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr(constants, "ENDPOINT", endpoint)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    folder = tmp_path / "origin/datasets/a/b/resolve" / COMMIT / "data"
    folder.mkdir(parents=True)
    for file, _, _ in listing:
        (tmp_path / "origin" / file).rename(folder / file)

    def publish(checksums):
        repository = HubRepository("a/b", COMMIT, checksums)
        for module in ("sources", "download"):
            target = f"fedscale.data.builtin.{module}.remote"
            monkeypatch.setattr(target, lambda kind: repository.listing())

    publish({f"data/{file}": "0" * 64 for file, _, _ in listing})
    assert download_size("SVHN") == sum(file.stat().st_size for file in folder.iterdir())
    with pytest.raises(DataUnavailableError, match="SHA256 hash of downloaded file"):
        sources.fetch("svhn")
    publish({f"data/{file}": md5 for file, _, md5 in listing})
    assert np.array_equal(sources.load("svhn", True)[0], content[True][0])
    assert list(root.rglob("train_32x32.mat")) == [root / "svhn/train_32x32.mat"]
    assert not list((tmp_path / "hub").rglob("*.mat"))


def test_all_redirects_are_followed_and_the_client_is_named(svhn, tmp_path):
    server, [(file, _, md5), _], *_ = svhn
    server.script = [(status, {"Location": f"/{status}"}) for status in (301, 302, 303, 307)]
    server.script += [(308, {"Location": file, "Set-Cookie": "session=1"}), "whole"]
    download(tmp_path / file, [server.address], md5, print)
    assert server.requests == ["/", "/301", "/302", "/303", "/307", f"/{file}"]
    assert server.headers["User-Agent"] == f"fedscale/{__version__}"
    assert server.headers["Cookie"] == "session=1"


def test_a_killed_download_is_not_read_and_is_fetched_again(svhn):
    server, listing, content, root = svhn
    server.behave = "stall"
    run = start(listing, "sources.load('svhn', True)")
    assert server.stalled.wait(60)
    run.send_signal(signal.SIGKILL)
    run.communicate(timeout=60)
    remains = [path for path in root.glob(".svhn-*") if path.is_dir()]
    assert remains and sources.find("svhn") is None
    server.behave = "whole"
    server.resume.set()
    assert np.array_equal(sources.load("svhn", True)[0], content[True][0])
    assert not any(path.exists() for path in remains)


def test_download_falls_back_to_a_mirror_and_reports_the_size(svhn, tmp_path):
    [(file, [address], md5), _] = svhn[1]
    messages = []
    with socket.socket() as closed:  # Bound but not listening, so connections are refused.
        closed.bind(("127.0.0.1", 0))
        refused = f"http://127.0.0.1:{closed.getsockname()[1]}/"
        download(tmp_path / file, [refused, address], md5, messages.append)
        assert messages == [f"downloading {file} ({decimal((tmp_path / file).stat().st_size)})"]
        with pytest.raises(OSError, match=rf"{refused}.*; .*MD5 hash .* expected MD5:0 "):
            download(tmp_path / "other", [refused, address], "0", messages.append)


@pytest.mark.slow_except("cinic10-cinic10-")
@pytest.mark.parametrize(
    ("name", "write", "top"),
    [
        ("cinic10", tiny.cinic10, ""),
        ("cinic10", tiny.cinic10, "./"),
        ("dtd", tiny.dtd, "dtd/"),
        ("mnist_m", tiny.mnist_m_tensors, "processed/"),
    ],
)
def test_only_required_folders_are_extracted(tmp_path, monkeypatch, name, write, top):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write(tmp_path / "origin")
    for file in ("readme", "images/.directory", "train/frog/.hidden"):
        with contextlib.suppress(FileNotFoundError):
            (tmp_path / "origin" / file).write_text("")
    archive = tmp_path / "archive.tar.gz"
    with tarfile.open(archive, "w:gz", compresslevel=1) as tar:
        tar.add(tmp_path / "origin", top or "x")
        for evil in ("../../images/evil.png", "/../train/frog/evil.png", "train/frog/../../evil"):
            tar.addfile(tarfile.TarInfo(evil))
        link = tarfile.TarInfo("train/frog/evil.png")
        link.type, link.linkname = tarfile.SYMTYPE, str(tmp_path / "origin" / "readme")
        tar.addfile(link)
    listing = [
        (
            archive.name,
            [serve(archive, monkeypatch)],
            hashlib.md5(archive.read_bytes()).hexdigest(),
        ),
    ]
    monkeypatch.setattr(sources, "remote", lambda kind: listing)
    folder = sources.fetch(name)
    assert folder == tmp_path / "data" / name
    extracted = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
    origin = tmp_path / "origin"
    archived = {str(path.relative_to(origin)) for path in origin.rglob("*") if path.is_file()}
    form = SOURCES[name].forms[0]
    assert extracted == {
        path
        for path in archived
        if path.startswith(tuple(part for part in form if part.endswith("/"))) or path in form
        if "/." not in path
    }
    assert len(sources.load(name, True)[1]) > 0
    assert not list(tmp_path.rglob("*evil*"))


def test_plain_file_is_moved_unchanged(tmp_path):
    (tmp_path / "into").mkdir()
    (tmp_path / "a.mat").write_bytes(b"x")
    unpack(tmp_path / "a.mat", tmp_path / "into", ["a.mat"])
    assert os.listdir(tmp_path / "into") == ["a.mat"]
