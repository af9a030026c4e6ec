"""Downloads the files in which MNIST, Fashion-MNIST and CIFAR-10 were published."""

import dataclasses
import gzip
import os
import re
import ssl
import tempfile
import threading
from pathlib import Path
from typing import Any, NamedTuple

from rich.filesize import decimal

from gossip_jax.runner.tasks import tfds
from gossip_jax.runner.util import ownership
from gossip_jax.runner.util.files import brief, checksum, make_directory, reason, write_atomically
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import Reporter, progress

_TIMEOUT = 20.0  # seconds without a byte, after which a connection counts as stalled
_RETRIES = 5  # pooch pauses for 1, 2, ... seconds before them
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
    """How another thread follows a download, and ends it."""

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
    """Gives DATA_DIR/DATASET the published files, and returns that folder.

    Nothing there changes until all files are verified. Then any file that has one of their names, or
    that would be read in their place, is set aside. Several processes may do this at once.

    Raises:
      ValueError: `data_dir` is a URL.
      OSError: a file cannot be fetched or stored, or is not the published one.
    """
    make_directory(folder := (data_dir or tfds.default_dir(dataset)) / dataset, flag("data_dir"))
    mirror = os.environ.get(MIRROR)
    contents = dict[File, bytes]()
    address = f"{mirror.rstrip('/')}/{dataset}" if mirror else ADDRESSES[dataset]
    for file in FILES[dataset]:
        url = f"{address}/{file.name}"
        try:
            if not file.is_in(folder):
                tempfile.TemporaryFile(dir=folder).close()  # before a long download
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
        unpacked = path.with_suffix("")  # `standard.read` prefers it
        is_rival = dataset != "cifar10" and unpacked.is_file()
        if is_rival and unpacked.read_bytes() != gzip.decompress(path.read_bytes()):
            ownership.set_aside(unpacked, f"would be read in place of {path.name}")
    return folder


def _fetch(url: str, file: File, control: Control) -> bytes:
    """Returns a file's verified content. Raises OSError if that fails, or the download is stopped."""
    import pooch  # slow to import
    import requests

    pooch.get_logger().setLevel("WARNING")  # it would print a mirror's password

    def attempt(url: str, path: str, _: object) -> None:
        _require_running(control)
        progress.info(f"downloading {_without_password(url)} ({decimal(file.size)})")
        size = 0
        report = Reporter()
        try:
            response = requests.get(url, headers=_UNCOMPRESSED, stream=True, timeout=_TIMEOUT)
            with response, open(path, "wb") as copy:
                _require_success(response)
                # Some servers give a .gz file this header, and requests would then unpack the file.
                response.raw.headers.discard("Content-Encoding")
                for chunk in response.iter_content(2**16):
                    _require_running(control)
                    size = size + copy.write(chunk)
                    if size > file.size:
                        raise OSError("it is longer than the published file")
                    control.trouble = ""
                    report(f"downloaded {decimal(size)} of {decimal(file.size)} of {file.name}")
        except requests.RequestException as error:
            control.trouble = _cause(error)
            progress.info(f"{file.name}: {control.trouble}")
            raise

    with tempfile.TemporaryDirectory() as staging:  # pooch would overwrite a user's file
        source = pooch.Pooch(Path(staging), "", {file.name: file.sha256}, {file.name: url}, _RETRIES)
        try:
            return Path(source.fetch(file.name, downloader=attempt)).read_bytes()  # pyright: ignore
        except requests.RequestException as error:
            raise OSError(control.trouble) from error
        except ValueError as error:
            raise OSError("it has another SHA-256 than the published file") from error


def _require_running(control: Control) -> None:
    if control.stop.is_set():
        raise OSError("the download was stopped")


def _require_success(response: Any) -> None:
    """Raises a plain OSError, which ends pooch's attempts, if a server does not want another soon."""
    status = response.status_code
    pause = response.headers.get("Retry-After", "0")
    is_final = 400 <= status < 500 and status not in _TEMPORARY_REFUSALS
    if is_final or (status >= 400 and pause not in ("0", "1")):
        wish = f", and the server asks to retry after {pause}{' s' * pause.isdecimal()}"
        raise OSError(f"HTTP {status} {response.reason}{wish * (not is_final)}")
    response.raise_for_status()


def _cause(error: BaseException) -> str:
    """One line for a failed request. requests wraps the cause in several exceptions."""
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
