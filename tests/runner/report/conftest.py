"""A results folder of fabricated runs, shared by the tests of the report."""

import shutil
from pathlib import Path

import pytest

from experiments import tables
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import Results
from tests.support.fabricated import write_run

MNIST, ALPHA, PERIOD = map(tables.load, ("mnist_protocols", "mnist_alpha", "mnist_period"))
FULL = ("AR-4", "NC-4", "EG-4-0.125", "EG-4-0.031", "GS-4-0.031", "EG-8-0.031")


def read(path: Path) -> Results:
    return Results(path, [MNIST, ALPHA, PERIOD])


@pytest.fixture(scope="package")
def found(tmp_path_factory) -> Results:
    """Some rows at full length, one of them with two seeds, and most rows at five epochs."""
    results = tmp_path_factory.mktemp("runs")
    for number, row in enumerate(MNIST.rows):
        if row.label in FULL:
            write_run(results, MNIST, row, 0.97 + 0.001 * number)
        if row.label != "SW-1":
            write_run(results, MNIST, row, 0.95 + 0.001 * number, epochs=5)
    write_run(results, MNIST, MNIST.select(["EG-4-0.031"])[0], 0.98, seed=1)
    for row in MNIST.select(["EG-4-0.031", "AR-4"]):
        write_run(results, MNIST, row, 0.9, epochs=5, train_examples=2560)
    for row in (*ALPHA.rows, *PERIOD.rows):
        write_run(results, ALPHA, row, 0.94, epochs=5)
    return read(results)


@pytest.fixture(scope="package")
def document(found) -> Document:
    return build(found)


@pytest.fixture
def results(found, tmp_path) -> Path:
    """A copy of that folder, to be changed."""
    return shutil.copytree(found.directory, tmp_path, dirs_exist_ok=True)
