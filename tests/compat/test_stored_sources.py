"""A stored run of an earlier release can be the source of `--init-from`."""

import jax
import pytest

from gossip_jax import runner
from gossip_jax.runner.storage.run_directory import RunDirectory
from tests.support.regression import assert_close

CASES = [
    ("0.1.0", "elastic_gossip"),
    ("0.2.0", "diloco"),
    ("0.4.0", "sparse_loco"),
    ("0.5.0", "overlap_pending"),
    ("0.9.0", "elastic_gossip"),
]
OF_THE_MODEL = ("dataset", "width", "workers", "batch_size", "optimizer")


@pytest.mark.slow
@pytest.mark.parametrize(("version", "name"), CASES)
@pytest.mark.filterwarnings("ignore:this is not the final model")
@jax.numpy_dtype_promotion("standard")  # optax's schedules mix int32 and float
def test_a_branch_has_the_replicas_of_a_stored_run(version, name, stored, tmp_path):
    source = stored(version, name)
    settings = RunDirectory(source).read_config().select(OF_THE_MODEL)
    still = {"protocol": "no_communication", "steps": 1, "learning_rate": 1e-30, "backend": "vmap"}
    config = runner.Config(init_from=source, out=tmp_path / "branch", **settings, **still)
    branch = runner.train(config=config, quiet=True)
    assert branch.record.provenance[0]["started_from"]["kept"] == ["optimizer"]
    assert branch.record.settings["origin"]["cursor"]["steps"] >= 9
    assert_close(*(runner.load_model(run, worker=1) for run in (branch, source)), tolerance=1e-7)
    assert runner.train(config=config.replace(if_exists="resume"), quiet=True).scores == branch.scores
