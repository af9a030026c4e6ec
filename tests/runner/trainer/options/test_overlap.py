"""`--overlap` and `--balance`, against their rules written out in NumPy."""

from types import SimpleNamespace

import jax.numpy as jnp
import numpy as np
import pytest

import gossip_jax as gj
from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.run import advice
from gossip_jax.runner.trainer import drawn_rounds, loop
from gossip_jax.runner.trainer.devices.process_group import Timing
from gossip_jax.runner.trainer.options.balance import Balancer, why_waiting
from gossip_jax.runner.trainer.progress.state import Shares
from gossip_jax.runner.trainer.setup import initial_progress
from gossip_jax.runner.util.messages import log, redirected
from tests.support.regression import assert_close, configured, set_up, trained

STEPS, EVERY, RATE = 24, 7, 0.25


def target(worker, step):
    """The same within an interval, whose examples are shuffled."""
    return np.sin(3 * worker + (step - 1) // EVERY)


class Targets:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        return np.full((num_steps, batch_size), target(worker, first_step), np.float32)


TASK = Task(
    data=Dataset(Targets(), np.zeros(2, np.float32)),
    init=lambda key: jnp.zeros(()),
    loss=lambda x, batch: jnp.mean((x - batch) ** 2) / 2,
    defaults={"learning_rate": RATE, "momentum": 0.0, "steps": STEPS, "eval_every": EVERY},
)


def by_hand(setup):
    config = setup.config
    shares = np.array(config["shares"] or [1] * 4)
    contacts = np.asarray(gj.in_contact(drawn_rounds.draw(setup, 1, STEPS)))
    x, taken, outer, velocity, correction, lands = np.zeros(4), np.zeros(4, int), 0, 0, 0, None
    for step, contact in enumerate(contacts, 1):
        is_active = taken < step * shares / shares.max()
        taken += is_active
        x = x - is_active * RATE * (x - target(np.arange(4), taken))
        is_due = contact.any() if config.spec.needs_schedule else step % config["period"] == 0
        if is_due or step == lands:
            x, correction = x + correction, 0
        if is_due:
            exchanged = np.average(x, weights=shares)
            if config.spec.needs_schedule:
                exchanged = x + (contact * shares / (shares + shares[:, None]) * (x - x[:, None])).sum(
                    1
                )
            elif config.spec.name == "diloco":
                velocity = 0.9 * velocity + exchanged - outer
                exchanged = outer = outer + 0.7 * (exchanged - outer + 0.9 * velocity)
            correction, lands = exchanged - x, step + config["overlap"]
        if step in (lands, STEPS):
            x, correction = x + correction, 0
    return x


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"protocol": "diloco", "period": 4, "overlap": 2, "shares": (4, 4, 1, 3)},
        {"protocol": "diloco", "period": 5, "overlap": 9, "backend": "pmap"},
        {"protocol": "local_sgd", "period": 7, "overlap": 7},
        {"protocol": "local_sgd", "period": 4, "shares": (1, 4, 1, 4), "backend": "pmap"},
        {"protocol": "sparse_loco", "period": 4, "overlap": 3, "compressor": "identity"},
        {"p": 0.1, "overlap": 3, "backend": "auto", "devices_per_worker": 2},
        {"p": 0.1, "overlap": 3, "shares": (4, 2, 1, 4)},
    ],
)
def test_a_run_follows_the_rule_and_a_pause_after_any_step_changes_no_bit(settings):
    if settings.get("protocol") == "diloco":  # so short a run has no outer momentum by default
        settings = settings | {"outer_momentum": 0.9}
    setup = set_up(TASK, **settings)
    whole, paused = trained(setup).progress, initial_progress(setup)
    assert_close(whole.state.params, by_hand(setup))
    for step in range(1, STEPS + 1):
        paused = loop.train_to(setup, paused, step)
    assert_close(paused.state, whole.resumable.state, 0)


@pytest.mark.slow
def test_late_exchanges_in_four_bits_keep_the_sum_and_shrink_the_distance():
    direction = np.random.default_rng(0).normal(size=4096).astype(np.float32)
    task = Task(
        data=TASK.data,
        init=lambda key: jnp.zeros(4096),
        loss=lambda x, batch: x @ direction * batch.mean(),
        defaults=TASK.defaults,
    )
    mixed = trained(set_up(task, p=1.0, peers="pairing", period=3, overlap=2, wire_bits=4))
    alone = trained(set_up(task, protocol="no_communication"))
    assert_close(mixed.progress.state.params.mean(0), alone.progress.state.params.mean(0), 1e-4)
    assert mixed.metrics.consensus_distance < alone.metrics.consensus_distance / 2


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"overlap": 2, "protocol": "dpsgd"}, "with --overlap; got dpsgd"),
        ({"balance": True, "protocol": "all_reduce"}, "with --balance; got all_reduce"),
        ({"overlap": -1}, "--overlap must be 0 or more"),
        ({"shares": (1, 2)}, "each of the 4 workers"),
        ({"shares": (1, 0, 1, 1)}, "positive"),
        ({"overlap": 2, "asynchronous": True}, "--asynchronous must be left out"),
    ],
)
def test_settings_that_do_not_fit_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        resolve(configured(**settings))


def test_a_delay_that_is_too_long_for_the_outer_momentum_is_warned_of():
    def warns(**settings):
        found = advice.warnings(set_up(TASK, protocol="diloco", period=8, steps=160, **settings))
        return any("--overlap 2" in warning for warning in found)

    assert warns(overlap=3)
    assert not warns(overlap=2)
    assert not warns(overlap=8, outer_momentum=0.0)


def two_machines(**settings):
    config = resolve(configured(workers=2, protocol="local_sgd", period=20, **settings))
    processes = SimpleNamespace(size=2, hosts={0: "a", 1: "b"})
    engine = SimpleNamespace(workers=(0, 1), processes=processes, rank_of=lambda worker: worker)
    return SimpleNamespace(config=config, engine=engine)


def timings(pace, *step_seconds):
    return [Timing(10 * pace, 10, 10 * seconds, 10) for seconds in step_seconds]


class Balance:
    def __init__(self, setup):
        self.setup, self.shares = setup, Shares.initial(setup.config)

    def adapt(self, step, timings, active=(0, 1)):
        said, polls = [], SimpleNamespace(seconds=1, timings=timings)
        with redirected(log, said.append):
            changed = Balancer(self.setup).update_shares(self.shares, step, np.array(active), polls)
        self.shares = changed or self.shares
        return said[0] if said else None


def test_shares_follow_speeds_but_not_noise_and_skip_no_data():
    balance = Balance(two_machines(balance=True))
    assert balance.adapt(5, timings(1, 1, 1.05)) is None
    assert balance.adapt(7, timings(4, 1, 3.6)).endswith("--shares 20 5")
    assert balance.adapt(30, timings(1, 1, 3.9)) is None
    assert balance.adapt(47, timings(1, 1.8, 1)).endswith("--shares 10 20")
    own = balance.shares.own_steps(np.arange(68))
    assert own[[7, 47, 67]].tolist() == [[7, 7], [47, 17], [57, 37]]
    assert {*np.diff(own, axis=0).flat} == {0, 1}
    assert balance.adapt(70, timings(1, 1, 4)).endswith("--shares 20 4")  # 5 would leave no margin
    assert Balance(two_machines(shares=(2, 1))).adapt(7, timings(4, 1, 4)) is None


@pytest.mark.parametrize(
    ("measured", "flags"),
    [
        ((1.5, 1, 1), []),
        ((4, 1, 4), ["--balance"]),
        ((4, 1, 1), ["--overlap"]),
        ((7, 4, 1), ["--balance", "--overlap"]),
    ],
)
def test_a_run_that_mostly_waits_names_the_flag_that_helps(measured, flags):
    said = why_waiting(two_machines(), timings(*measured)) or ""
    assert [flag for flag in ("--balance", "--overlap") if flag in said] == flags
