"""Downloads the files in which MNIST, Fashion-MNIST and CIFAR-10 were published."""

import contextlib
import dataclasses
import gzip
import hashlib
import io
import os
import re
import ssl
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rich.filesize import decimal

from gossip_jax.runner.tasks import tfds
from gossip_jax.runner.util import ownership
from gossip_jax.runner.util.files import brief, checksum, make_directory, reason, write_atomically
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import Reporter, progress

if TYPE_CHECKING:
    import requests

_TIMEOUT = 20.0  # seconds without a byte, after which a connection counts as stalled
_PAUSES = (1, 2, 3, 4, 5)  # seconds before each retry
_TEMPORARY_REFUSALS = {408, 425, 429}  # of the HTTP codes from 400 to 499
_UNCOMPRESSED = {"Accept-Encoding": "identity"}  # asks for the bytes of the file itself


class File(NamedTuple):
    """A published file, with its size in bytes."""

    name: str
    size: int
    sha256: str

    def is_in(self, folder: Path) -> bool:
        """Returns whether a folder has this very file. Raises OSError if it cannot be read."""
        path = folder / self.name
        return path.is_file() and path.stat().st_size == self.size and checksum(path) == self.sha256


@dataclasses.dataclass
class Control:
    """Lets another thread follow a download, and stop it."""

    stop: threading.Event = dataclasses.field(default_factory=threading.Event)
    trouble: str = ""  # why the last attempt failed; empty once bytes arrive again


MIRROR = "GOSSIP_JAX_DATA_MIRROR"
"""The variable that names a mirror. It serves each file as MIRROR/DATASET/FILE."""

# The addresses, sizes and checksums are those in `url_checksums/` of tensorflow-datasets.
ADDRESSES = {
    "mnist": "https://storage.googleapis.com/cvdf-datasets/mnist",
    "fashion_mnist": "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com",
    "cifar10": "https://www.cs.toronto.edu/~kriz",
}
_CHECKSUMS = {
    "mnist": """
    t10k-images-idx3-ubyte.gz 1648877 8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6
    t10k-labels-idx1-ubyte.gz 4542 f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6
    train-images-idx3-ubyte.gz 9912422 440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609
    train-labels-idx1-ubyte.gz 28881 3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c
    """,
    "fashion_mnist": """
    t10k-images-idx3-ubyte.gz 4422102 346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073
    t10k-labels-idx1-ubyte.gz 5148 67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5
    train-images-idx3-ubyte.gz 26421880 3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84
    train-labels-idx1-ubyte.gz 29515 a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845
    """,
    "cifar10": """
    cifar-10-binary.tar.gz 170052171 c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd
    """,
}
FILES = {
    dataset: [File(name, int(size), sha) for name, size, sha in re.findall(r"(\S+) (\d+) (\w+)", lines)]
    for dataset, lines in _CHECKSUMS.items()
}


def download(dataset: str, data_dir: Path | None = None, control: Control | None = None) -> Path:
    """Downloads the published files that DATA_DIR/DATASET lacks, and returns that folder.

    Nothing there changes until all files are verified. Then a file with other content is set aside, if
    it has one of their names or would be read in their place. Several processes may do this at once.

    Raises:
      ValueError: `data_dir` is a URL.
      OSError: a file cannot be fetched or stored, or is not the published one.
    """
    folder = (data_dir or tfds.default_dir(dataset)) / dataset
    make_directory(folder, flag("data_dir"))
    mirror = os.environ.get(MIRROR)
    contents: dict[File, bytes] = {}
    address = f"{mirror.rstrip('/')}/{dataset}" if mirror else ADDRESSES[dataset]
    for file in FILES[dataset]:
        url = f"{address}/{file.name}"
        try:
            if not file.is_in(folder):
                tempfile.TemporaryFile(dir=folder).close()  # a read-only folder fails before a download
                contents[file] = _fetch(url, file, control or Control())
        except OSError as error:
            raise OSError(
                f"{_without_password(url)} cannot be downloaded to {folder}: {reason(error)}. "
                f"Try again, or set {MIRROR} to {'another' if mirror else 'a'} mirror"
            ) from error
    for file in FILES[dataset]:
        path = folder / file.name
        if file in contents:
            if os.path.lexists(path) and not file.is_in(folder):
                ownership.set_aside(path, "is not the published file")
            write_atomically(path, contents[file])
        # `standard.read` prefers an unpacked file, so that file must have the published content too.
        unpacked = path.with_suffix("")
        has_unpacked_file = dataset != "cifar10" and unpacked.is_file()
        if has_unpacked_file and unpacked.read_bytes() != gzip.decompress(path.read_bytes()):
            ownership.set_aside(unpacked, f"would be read in place of {path.name}")
    return folder


class _RetryableError(OSError):
    """An attempt to download has failed, but another attempt may succeed."""


def _fetch(url: str, file: File, control: Control) -> bytes:
    """Returns a file's verified content. Raises OSError if that fails, or the download is stopped."""
    for pause in _PAUSES:
        with contextlib.suppress(_RetryableError):
            return _fetch_once(url, file, control)
        time.sleep(pause)
    return _fetch_once(url, file, control)


def _fetch_once(url: str, file: File, control: Control) -> bytes:
    """Requests a file from its beginning, and verifies it."""
    import requests  # slow to import

    _require_running(control)
    progress.info(f"downloading {_without_password(url)} ({decimal(file.size)})")
    report = Reporter()
    buffer = io.BytesIO()
    num_received_bytes = 0
    try:
        with requests.get(url, headers=_UNCOMPRESSED, stream=True, timeout=_TIMEOUT) as response:
            _require_success(response)
            # Some servers send a .gz file with a Content-Encoding, and requests would unpack it.
            response.raw.headers.discard("Content-Encoding")
            for chunk in response.iter_content(2**16):
                _require_running(control)
                num_received_bytes += buffer.write(chunk)
                if num_received_bytes > file.size:
                    raise OSError("it is longer than the published file")
                control.trouble = ""
                report(
                    f"downloaded {decimal(num_received_bytes)} of {decimal(file.size)} of {file.name}"
                )
    except (requests.RequestException, ValueError) as error:  # some malformed URLs raise ValueError
        control.trouble = _cause(error)
        progress.info(f"{file.name}: {control.trouble}")
        raise _RetryableError(control.trouble) from error
    content = buffer.getvalue()
    if hashlib.sha256(content).hexdigest() != file.sha256:
        control.trouble = "it has another SHA-256 than the published file"
        progress.info(f"{file.name}: {control.trouble}")
        raise _RetryableError(control.trouble)
    return content


def _require_running(control: Control) -> None:
    if control.stop.is_set():
        raise OSError("the download was stopped")


def _require_success(response: requests.Response) -> None:
    """Raises an error if a server has refused a request.

    Raises:
      OSError: the refusal is permanent, or the server asks to wait over a second. Neither is retried.
      requests.HTTPError: a retry may succeed.
    """
    status = response.status_code
    refusal = f"HTTP {status} {response.reason}"
    if 400 <= status < 500 and status not in _TEMPORARY_REFUSALS:
        raise OSError(refusal)
    pause = response.headers.get("Retry-After", "0")  # seconds, or a date
    if status >= 400 and pause not in ("0", "1"):
        unit = " s" if pause.isdecimal() else ""
        raise OSError(f"{refusal}, and the server asks to retry after {pause}{unit}")
    response.raise_for_status()


def _cause(error: BaseException) -> str:
    """Describes a failed request in one line. requests wraps the cause in several exceptions."""
    response = getattr(error, "response", None)
    if response is not None and not response.ok:
        return f"HTTP {response.status_code} {response.reason}"
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    if type(error).__name__ == "IncompleteRead":
        return "the connection was closed before the end of the file"
    if isinstance(error, TimeoutError):
        return f"the server sent nothing for {_TIMEOUT:g} s"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{error.verify_message}; to trust a proxy, set REQUESTS_CA_BUNDLE to its certificate"
    return getattr(error, "strerror", None) or _without_password(brief(error))


def _without_password(text: str) -> str:
    """Removes the user and password from the URLs in a text."""
    return re.sub(r"//[^/]*@", "//", text)
