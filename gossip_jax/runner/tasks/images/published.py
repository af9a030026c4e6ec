"""Downloads the files in which MNIST, Fashion-MNIST and CIFAR-10 were published."""

import gzip
import os
from pathlib import Path

from gossip_jax.runner.tasks import tfds, transfer
from gossip_jax.runner.tasks.images import idx
from gossip_jax.runner.tasks.transfer import Control, File
from gossip_jax.runner.util import ownership
from gossip_jax.runner.util.files import make_directory, reason, write_atomically
from gossip_jax.runner.util.spelling import flag

MIRROR = "GOSSIP_JAX_DATA_MIRROR"
"""The variable that names a mirror. It serves each file as MIRROR/DATASET/FILE."""

# The addresses, sizes and checksums are those in `url_checksums/` of tensorflow-datasets.
ADDRESSES = {
    "mnist": "https://storage.googleapis.com/cvdf-datasets/mnist",
    "fashion_mnist": "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com",
    "cifar10": "https://www.cs.toronto.edu/~kriz",
}
FILES = {
    "mnist": (
        File(
            "t10k-images-idx3-ubyte.gz",
            1_648_877,
            "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
        ),
        File(
            "t10k-labels-idx1-ubyte.gz",
            4_542,
            "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
        ),
        File(
            "train-images-idx3-ubyte.gz",
            9_912_422,
            "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
        ),
        File(
            "train-labels-idx1-ubyte.gz",
            28_881,
            "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
        ),
    ),
    "fashion_mnist": (
        File(
            "t10k-images-idx3-ubyte.gz",
            4_422_102,
            "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
        ),
        File(
            "t10k-labels-idx1-ubyte.gz",
            5_148,
            "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
        ),
        File(
            "train-images-idx3-ubyte.gz",
            26_421_880,
            "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
        ),
        File(
            "train-labels-idx1-ubyte.gz",
            29_515,
            "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
        ),
    ),
    "cifar10": (
        File(
            "cifar-10-binary.tar.gz",
            170_052_171,
            "c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd",
        ),
    ),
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
    mirror, contents = os.environ.get(MIRROR), dict[File, bytes | None]()
    address = f"{mirror.rstrip('/')}/{dataset}" if mirror else ADDRESSES[dataset]
    for file in FILES[dataset]:
        url = f"{address}/{file.name}"
        try:
            contents[file] = transfer.fetch(url, file, folder, control or Control())
        except OSError as error:
            raise OSError(
                f"{transfer.without_password(url)} cannot be downloaded to {folder}: {reason(error)}. "
                f"Run the command again, or set {MIRROR} to {'another' if mirror else 'a'} mirror"
            ) from error
    for file, content in contents.items():
        path = folder / file.name
        if content is not None:
            if os.path.lexists(path) and not file.is_in(folder):
                ownership.set_aside(path, "is not the published file")
            write_atomically(path, content)
        if os.path.lexists(file.partial(folder)):  # the folder may be read-only
            file.partial(folder).unlink(missing_ok=True)
        unpacked = path.with_suffix("")  # `idx` prefers it
        is_rival = dataset in idx.FOLDERS and unpacked.is_file()
        if is_rival and unpacked.read_bytes() != gzip.decompress(path.read_bytes()):
            ownership.set_aside(unpacked, f"would be read in place of {path.name}")
    return folder
