"""A mirror on loopback, whose small files count as the published datasets."""

import contextlib
import hashlib
import http.server
import threading

import numpy as np

from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import published
from tests.runner.tasks import test_cifar, test_idx

ARCHIVE = "cifar10/cifar-10-binary.tar.gz"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requested.append(self.path)
        with contextlib.suppress(ConnectionError):
            self.server.answer(self, (self.server.root / self.path[1:]).read_bytes())

    def send(self, content, most=None):
        """Sends a file, and drops the connection after `most` bytes."""
        self.respond(200, content[:most], {"Content-Length": len(content)})

    def respond(self, status, body, headers=()):
        self.send_response(status)
        for name, value in ({"Content-Length": len(body)} | dict(headers)).items():
            if value is not None:
                self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


def publish(root, set_item=dict.__setitem__):
    """Makes the files in a mirror's folder count as the published ones."""
    for name, files in [*published.FILES.items()]:
        contents = {file.name: (root / name / file.name).read_bytes() for file in files}
        small = [
            published.File(file, len(content), hashlib.sha256(content).hexdigest())
            for file, content in contents.items()
        ]
        set_item(published.FILES, name, small)


@contextlib.contextmanager
def serving(root, monkeypatch):
    """Yields the server, whose `answer(handler, content)` may be replaced. Downloads do not pause."""
    rng = np.random.default_rng(0)
    test_cifar.packed(root / ARCHIVE, test_cifar.batches())
    for name in ("mnist", "fashion_mnist"):
        (root / name).mkdir()
        examples = Examples(rng.integers(0, 256, (20, 28, 28, 1), np.uint8), np.arange(20) % 10)
        test_idx.write(root / name, {"train": examples, "test": examples}, ".gz")
    publish(root, monkeypatch.setitem)
    monkeypatch.setattr(published, "_PAUSES", (0,) * len(published._PAUSES))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.root, server.requested, server.answer = root, [], Handler.send
        monkeypatch.setenv(published.MIRROR, f"http://me:secret@127.0.0.1:{server.server_port}/")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def downloaded_mnist(folder):
    """Writes random images as MNIST, and returns the environment in which a command finds them."""
    folder.mkdir()
    images = np.random.default_rng(0).integers(0, 256, (1200, 28, 28, 1), np.uint8)
    labels = images[:, 0, 0, 0] % 10
    test_idx.write(
        folder, {"train": Examples(images, labels), "test": Examples(images[:64], labels[:64])}, ""
    )
    # A download, which would be a fault, stays on this machine.
    return {"TFDS_DATA_DIR": str(folder), published.MIRROR: "http://127.0.0.1:9/"}
