"""`--download` gets the published files from a bad server on loopback, and loses none of the user's."""

import gzip
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.tasks.images import datasets, published
from gossip_jax.runner.util import messages
from tests.runner.tasks import test_cifar, test_idx
from tests.support.commands import PATIENCE
from tests.support.mirror import ARCHIVE, Handler, serving
from tests.support.skips import import_if_built


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    with serving(tmp_path / "mirror", monkeypatch) as server:
        yield server


def test_the_addresses_and_checksums_are_those_of_tensorflow_datasets():
    tensorflow_datasets = import_if_built("tensorflow_datasets")
    folder = Path(tensorflow_datasets.__file__).with_name("url_checksums")
    for name, files in published.FILES.items():
        ours = [[f"{published.ADDRESSES[name]}/{file}", str(size), sha] for file, size, sha in files]
        assert ours == [line.split()[:3] for line in (folder / f"{name}.txt").read_text().splitlines()]


@pytest.mark.parametrize("name", published.FILES)
def test_a_dataset_is_fetched_only_on_request_and_only_once(
    name, mirror, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(messages, "_INTERVAL", 0.0)
    config = resolve(Config(dataset=name, data_dir=tmp_path / "new" / "data"))
    with pytest.raises(ValueError, match="--download"):
        config.load()
    assert not mirror.requested
    assert not (tmp_path / "new").exists()
    found = [resolve(config.replace(download=one)).load().about for one in (True, True, False)]
    assert found == [datasets.load(name, mirror.root).about] * 3
    assert len(mirror.requested) == len(published.FILES[name])
    said = capsys.readouterr().err
    assert "downloaded" in said
    assert "secret" not in said
    for file in (tmp_path / "new/data" / name).iterdir():
        assert file.stat().st_mode == (mirror.root / name / file.name).stat().st_mode


def test_without_a_data_dir_the_files_go_where_they_are_looked_for(mirror, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    assert datasets.load("mnist", download=True).about == datasets.load("mnist").about
    monkeypatch.setenv("TFDS_DATA_DIR", "~/data")  # as a Dockerfile leaves it
    assert published.download("cifar10") == tmp_path / "home" / "data" / "cifar10"


def test_only_missing_and_damaged_files_are_fetched_again(mirror, tmp_path):
    folder = published.download("mnist", tmp_path)
    first, second, *_ = sorted(folder.iterdir())
    first.unlink()
    second.write_bytes(second.read_bytes()[:20])
    mirror.requested.clear()
    assert datasets.load("mnist", tmp_path, True).about == datasets.load("mnist", mirror.root).about
    assert mirror.requested == [f"/mnist/{first.name}", f"/mnist/{second.name}"]


def in_turn(*answers):
    """Gives these answers, and repeats the last."""
    later = itertools.chain(answers, itertools.repeat(answers[-1]))
    return lambda to, content: next(later)(to, content)


def dropping(to, content):
    to.send(content, most=len(content) * 3 // 10)


def stalling(to, content):
    dropping(to, content)
    to.rfile.read()  # until the client gives up


def without_length(body):
    return lambda to, content: to.respond(200, body(content), {"Content-Length": None})


def compressing(to, content):
    if "gzip" in to.headers["Accept-Encoding"]:
        to.respond(200, gzip.compress(content), {"Content-Encoding": "gzip"})
    else:
        to.send(content)


BAD_SERVERS = {
    "labels the archive": [lambda to, content: to.respond(200, content, {"Content-Encoding": "gzip"})],
    "compresses it again": [compressing],
    "drops": [dropping, Handler.send],
    "stalls": [stalling, Handler.send],
    "is busy": [
        dropping,
        lambda to, _: to.send_error(503),
        lambda to, _: to.send_error(429),
        Handler.send,
    ],
    "shows a login page": [dropping, without_length(lambda _: b"<html>"), Handler.send],
    "flips bytes once": [lambda to, content: to.send(content[::-1]), Handler.send],
}


@pytest.mark.slow_but_one
@pytest.mark.parametrize("answers", BAD_SERVERS.values(), ids=BAD_SERVERS)
def test_a_bad_server_still_gives_exactly_the_published_file(answers, mirror, tmp_path, monkeypatch):
    monkeypatch.setattr(published, "_TIMEOUT", 0.5 if stalling in answers else PATIENCE)
    mirror.answer = in_turn(*answers)
    assert [*published.download("cifar10", tmp_path).iterdir()] == [tmp_path / ARCHIVE]
    assert (tmp_path / ARCHIVE).read_bytes() == (mirror.root / ARCHIVE).read_bytes()


def test_a_stop_ends_the_attempts_and_their_trouble_is_known(mirror, tmp_path):
    control = published.Control()
    mirror.answer = lambda to, _: (control.stop.set(), to.send_error(503))
    with pytest.raises(OSError, match="stopped"):
        published.download("cifar10", tmp_path, control)
    assert (len(mirror.requested), control.trouble) == (1, "HTTP 503 Service Unavailable")


@pytest.mark.parametrize(("status", "says"), [(429, "retry after 600 s"), (404, "HTTP 404 Not Found")])
def test_a_server_that_wants_no_further_request_gets_none(status, says, mirror, tmp_path):
    mirror.answer = lambda to, _: to.respond(status, b"", {"Retry-After": 600})
    with pytest.raises(OSError, match=says):
        published.download("cifar10", tmp_path)
    assert len(mirror.requested) == 1


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (dropping, "closed before the end"),
        (without_length(lambda content: content + b"more"), "longer than the published"),
        (lambda to, content: to.send(content[::-1]), "another SHA-256 than the published"),
        (lambda to, content: to.send_error(503), "HTTP 503"),
        (lambda to, content: None, "closed connection"),
    ],
)
def test_a_failed_download_names_its_cause_and_leaves_no_bad_file(answer, says, mirror, tmp_path):
    mirror.answer = answer
    with pytest.raises(OSError, match=f"{ARCHIVE} cannot be downloaded .*{says}") as error:
        datasets.load("cifar10", tmp_path, download=True)
    assert "secret" not in str(error.value)
    assert not (tmp_path / ARCHIVE).exists()
    mirror.answer = Handler.send
    datasets.load("cifar10", tmp_path, download=True)
    test_cifar.assert_is_whole(tmp_path)


@pytest.mark.parametrize(("place", "ending"), [("mnist", ".gz"), ("mnist", ""), ("mnist/raw", "")])
def test_a_users_files_are_neither_lost_nor_mixed_with_the_published(place, ending, mirror, tmp_path):
    def files():
        return {path: path.read_bytes() for path in data.rglob("[!.]*") if path.is_file()}

    (data := tmp_path / "data").joinpath(place).mkdir(parents=True)
    letters = Examples(np.zeros((26, 28, 28, 1), np.uint8), np.arange(26))
    test_idx.write(data / place, {"train": letters, "test": letters}, ending)
    own, mirror.answer = files(), in_turn(Handler.send, lambda to, _: to.send_error(404))
    with pytest.raises(OSError, match="HTTP 404"):
        datasets.load("mnist", data, download=True)
    assert files() == own
    mirror.answer = Handler.send
    for _ in range(2):
        assert datasets.load("mnist", data, True).about == datasets.load("mnist", mirror.root).about
    assert {*files().values()} > {*own.values()}


def test_simultaneous_downloads_leave_one_whole_file(mirror, tmp_path):
    all_have_asked = threading.Barrier(3, timeout=60)
    mirror.answer = lambda to, content: (all_have_asked.wait(), to.send(content))
    with ThreadPoolExecutor(3) as pool:
        found = list(pool.map(lambda _: datasets.load("cifar10", tmp_path, True).about, range(3)))
    assert found == [datasets.load("cifar10", mirror.root).about] * 3
    assert list((tmp_path / "cifar10").iterdir()) == [tmp_path / ARCHIVE]


def test_the_flag_is_reported_where_it_has_no_effect():
    for dataset, without_effect in (("digits", ["download"]), ("a.npz", ["download"]), ("mnist", [])):
        given = Config(dataset=dataset, download=True)
        assert resolve(given).without_effect(given) == without_effect


@pytest.mark.slow
def test_the_command_downloads_and_does_not_store_the_flag(mirror, train_cli):
    flags = "--dataset cifar10 --download --data-dir data --width 8 --epochs 1 --batch-size 8"
    code, _, message = train_cli(
        *flags.split(), "--validation-examples", "4", "--backend", "vmap", "--out", "run"
    )
    assert code == 0, message
    assert Path("data", ARCHIVE).exists()
    assert "download" not in json.loads(Path("run", "config.json").read_text())
