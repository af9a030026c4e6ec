"""Every score is recorded, and one whose mean over batches would be wrong is refused."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer.checks import batch_dependence
from tests.support.regression import configured, set_up

RNG = np.random.default_rng(0)
Y = RNG.normal(size=150).astype(np.float32)
EXAMPLES = {
    "y": Y,
    "guess": Y + RNG.normal(0, 0.5, 150).astype(np.float32),
    "tokens": RNG.uniform(size=(150, 8)).astype(np.float32),
    "mask": np.arange(8) < RNG.integers(0, 9, (150, 1)),
}
TASK = Task(
    data=Dataset(Y[:32], EXAMPLES, validation=EXAMPLES),
    init=lambda key: jnp.zeros(()),
    loss=lambda weight, batch: -weight,
    optimizer=optax.sgd(1.0),  # so the weight counts the steps
    eval_batch_size=64,
)


@pytest.fixture(autouse=True)
def _standard_promotion():
    with jax.numpy_dtype_promotion("standard"):
        yield


def f1(guess, y):
    return 2 * jnp.sum((guess > 0) & (y > 0)) / jnp.maximum((guess > 0).sum() + (y > 0).sum(), 1)


def masked(batch, dtype=jnp.float32):
    return (batch["tokens"].astype(dtype) * batch["mask"]).sum() / batch["mask"].sum().astype(dtype)


def dependent(score, **parts):
    setup = set_up(dataclasses.replace(TASK, score=lambda _, batch: score(**batch), **parts))
    model = np.zeros((), np.float32), {}
    return [
        {*batch_dependence.dependent_scores(setup.engine.program, model, EXAMPLES, seed)}
        for seed in range(5)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("size", [64, 75])  # with a shorter last batch, and without
def test_a_mean_among_the_sums_for_finish_is_refused(size, tmp_path):
    def score(_, batch):
        errors = (batch["guess"] - batch["y"]) ** 2
        sums = {"sum": errors.sum(), "count": len(errors), "none": 0 * errors[:3].sum()}
        return sums | {"mean": errors.mean(), "largest": errors.max()}

    def finish(totals):
        return {"loss": totals["mean"]}

    task = dataclasses.replace(TASK, score=score, finish=finish, eval_batch_size=size)
    with pytest.raises(UserCodeError, match=r"but score\['largest'\], score\['mean'\] is no sum"):
        runner.train(task, configured(out=tmp_path / "run"), quiet=True)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("size", [75, 64])  # without a shorter last batch, and with one
def test_a_sum_is_refused_however_the_set_divides_into_batches(size, tmp_path):
    task = dataclasses.replace(
        TASK, score=lambda _, batch: {"loss": batch["tokens"].sum()}, eval_batch_size=size
    )
    with pytest.raises(UserCodeError, match="score loss depends on how examples are grouped"):
        runner.train(task, configured(out=tmp_path / "run"), quiet=True)


@pytest.mark.slow
def test_a_score_that_takes_only_full_batches_is_accepted():
    found = dependent(lambda y, **_: {"loss": y.reshape(3, 25).mean()}, eval_batch_size=75)
    assert found == [set()] * 5


@pytest.mark.slow
@pytest.mark.parametrize("processes", [2, 5])
def test_processes_divide_the_check_and_each_can_find_a_fault(processes):
    def score(_, batch):
        return {"loss": batch["y"].mean(), "perplexity": jnp.exp(batch["y"].mean())}

    program, model = set_up(dataclasses.replace(TASK, score=score)).engine.program, (np.float32(0), {})
    shares = [batch_dependence.share_of(rank, processes) for rank in range(processes)]
    assert sorted(row for share in shares[:4] for row in share) == [0, 1, 2, 3]
    for share in shares:
        assert batch_dependence.dependent_scores(program, model, EXAMPLES, 0, share) == ["perplexity"]


@pytest.mark.slow
def test_scores_that_are_no_means_are_found_in_shuffled_data():
    def score(y, guess, **masks):
        return {
            "loss": jnp.mean((guess - y) ** 2),
            "f1": f1(guess, y),
            "f1 in bfloat16": f1(guess, y).astype(jnp.bfloat16),
            "precision": jnp.sum((guess > 0) & (y > 0)) / jnp.sum(guess > 0),
            "rmse": jnp.sqrt(jnp.mean((guess - y) ** 2)),
            "r2": 1 - jnp.mean((guess - y) ** 2) / (y.var() + 1e-9),
            "perplexity": jnp.exp(y.mean()),
            "largest": y.max(),
            "median": jnp.median(y),
            "sum": jnp.sum(y**2),
            "tokens without count": masked(masks),
        }

    assert dependent(score) == [score(**EXAMPLES).keys() - {"loss"}] * 5


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16, jnp.float16])
def test_a_mean_is_accepted_however_it_rounds(dtype):
    def score(y, guess, tokens, mask):
        large = (100 + 10 * y).astype(dtype)
        close = (100 + 10 * y + 0.001 * guess).astype(dtype)
        return {
            "loss": jnp.mean((guess - y).astype(dtype) ** 2) + 0.1,
            "signed": y.astype(dtype).mean(),
            "error rate": 100 - 100 * (1 - 0.003 * tokens).astype(dtype).mean(),
            "bias": close.mean() - large.mean(),
            "jitted bias": jax.jit(lambda a, b: a.mean() - b.mean())(close, large),
            "bias by column": (
                (tokens + 50).astype(dtype).mean(0) - (y + 50).astype(dtype).mean()
            ).sum(),
            "noisy": jnp.mean((y + jax.random.normal(jax.random.key(0), y.shape)) ** 2),
            "constant": 3.0,
            "zero": 0 * y.sum(),
            "diverged": jnp.nan * y.mean(),
        }

    assert not any(dependent(score))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_a_mean_over_unmasked_entries_is_accepted_with_its_count(dtype):
    def count(batch):
        return batch["mask"].sum() if isinstance(batch, dict) else 1

    assert not any(dependent(lambda **batch: {"loss": masked(batch, dtype)}, count=count))


@pytest.mark.slow
@pytest.mark.parametrize("has_finish", [False, True], ids=["means", "finish"])
def test_a_score_may_be_declared_as_defined_within_a_batch(has_finish, tmp_path):
    def hits(batch):
        nearest = abs(batch["guess"][:, None] - batch["y"][None]).argmin(axis=1)
        return nearest == np.arange(len(nearest))

    task = dataclasses.replace(
        TASK,
        score=lambda _, batch: {"hits": hits(batch).sum() if has_finish else hits(batch).mean()},
        finish=(lambda totals: {"hits": totals["hits"] / 150}) if has_finish else None,
        metrics=[runner.Metric(name="hits", is_higher_better=True)],
    )
    with pytest.raises(UserCodeError, match=r"Metric\(is_in_batch=True\)"):
        runner.train(task, configured(epochs=2, out=tmp_path), quiet=True)
    task = dataclasses.replace(task, metrics=[dataclasses.replace(task.metrics[0], is_in_batch=True)])
    run = runner.train(task, runner.Config(resume=tmp_path), quiet=True)
    batches = ({name: one[i : i + 64] for name, one in EXAMPLES.items()} for i in range(0, 150, 64))
    assert run.scores["aggregate_hits"] == pytest.approx(np.hstack([*map(hits, batches)]).mean())


@pytest.mark.slow
def test_the_scores_beside_one_within_a_batch_are_still_checked():
    def score(y, guess, **_):
        return {"loss": y.max(), "f1": f1(guess, y)}

    assert dependent(score, metrics=[runner.Metric(name="loss", is_in_batch=True)]) == [{"f1"}] * 5


def predicting_from(step):
    """Returns a task whose F1 is 0 before a step."""

    def score(weight, batch):
        return {"loss": f1(jnp.where(weight >= step, batch["guess"], 0), batch["y"])}

    return dataclasses.replace(TASK, score=score)


MENDED = dataclasses.replace(
    TASK,
    score=lambda weight, batch: weight * len(batch["y"]),
    finish=lambda total: {"loss": total / 150},
)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the score has changed")
@pytest.mark.parametrize(("first", "refused"), [(1, 1), (3, 4), (5, 6)])
def test_a_late_refusal_loses_no_training(first, refused, tmp_path):
    out, seen = tmp_path / "run", []
    with pytest.raises(ValueError, match=r"loss depends on how examples are grouped.*finish"):
        runner.train(predicting_from(first), configured(epochs=6, batch_size=32, out=out), quiet=True)
    assert not (out / "result.json").exists()
    config = runner.Config(resume=out, accept_changes=True)
    run = runner.train(
        MENDED, config, quiet=True, callback=lambda metrics: seen.append(metrics.updates)
    )
    assert seen == [*range(refused + 1, 7)]
    assert run.scores["aggregate_loss"] == pytest.approx(6)


@pytest.mark.slow
def test_a_table_keeps_a_run_that_is_refused_after_its_last_step(tmp_path):
    settings = {"steps": 6, "eval_every": 3, "batch_size": 8, "protocol": "all_reduce"}
    table, options = {"settings": settings, "rows": {"row": {}}}, {"out": tmp_path, "quiet": True}
    with pytest.raises(Failed, match="grouped"):
        runner.table(table, predicting_from(5), backend="vmap", **options)
    assert "2" in {path.parent.name for path in tmp_path.rglob("notes.json")}


@pytest.mark.slow
def test_the_loss_is_checked_unless_it_is_declared_the_score(tmp_path):
    def root(weight, batch):
        return jnp.sqrt(jnp.mean((weight - batch) ** 2))

    task = dataclasses.replace(TASK, data=Dataset(Y[:32], Y, validation=Y), loss=root)
    with pytest.raises(ValueError, match=r"grouped.*score=loss"):
        runner.train(task, configured(out=tmp_path / "a"), quiet=True)
    runner.train(dataclasses.replace(task, score=root), configured(out=tmp_path / "b"), quiet=True)
    with pytest.warns(UserWarning, match="grouped"):
        runner.train(task, configured(strict_task=False, out=tmp_path / "c"), quiet=True)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"asynchronous": True}], ids=["synchronous", "asynchronous"])
@pytest.mark.parametrize("has_finish", [False, True], ids=["means", "finish"])
def test_a_score_is_recorded_without_a_metric(has_finish, settings, tmp_path):
    def score(weight, batch):
        reduce = jnp.sum if has_finish else jnp.mean
        return {"loss": reduce(batch["y"] ** 2), "accuracy": reduce(batch["y"] > 0)}

    def finish(totals):
        return {name: total / 150 for name, total in totals.items()}

    task = dataclasses.replace(TASK, score=score, finish=finish if has_finish else None)
    run = runner.train(task, configured(out=tmp_path / "run", **settings), quiet=True)
    found = run.scores["aggregate_accuracy"], *run.curves["validation_accuracy_mean"]
    assert found == pytest.approx([(Y > 0).mean()] * 2)
    assert run.scores["rank0_loss"] == pytest.approx((Y**2).mean())
