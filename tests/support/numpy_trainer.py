"""The trainer's documented rules in NumPy, for the task of tests/runner/test_pairs.py.

It never pauses. From the package it takes only what is random: rounds, absences and samples.
"""

import copy
import dataclasses
import functools
import re
from typing import NamedTuple

import numpy as np
import optax

import gossip_jax as gj
from gossip_jax._base import keys
from gossip_jax._training import training
from gossip_jax._training.absence import draw_absences
from gossip_jax.runner.trainer.programs.participation import sampled
from tests.support.pairs import EPOCH, EPOCHS, OWN

W, BATCH, TRAINED = 4, 4, 4
# Four parameters are trained, four have no gradient, and only the last can get one that is NaN.
START = np.array([0, 0, 0, 0, 0.3, -1.7, 0.011, 23.1, 0], np.float32)
FRAGILE = len(START) - 1
COPIES = (
    1024  # with --wire-bits, a further array has so many copies of each trained parameter's gradient
)
TARGETS = np.random.default_rng(0).normal(
    [1.0, 1.3, 1.6, 2.0], 1, (W * BATCH * EPOCH * EPOCHS, TRAINED)
)
HELD_OUT = np.array([0.3, 0.4, 0.45, 0.55])  # the workers pass it, so the last model is not the best
SIZES = np.array([30, 3, 45, 18])  # of the groups, and of the streams
NAN_AFTER = 8 * BATCH  # examples that worker 0 has seen


def is_poisoned(count, on_nan):
    """Whether worker 0's gradient is NaN. Only once if it restarts; a shared count can jump."""
    return count == NAN_AFTER if on_nan == "restart" else count >= NAN_AFTER


def schedule_of(config):
    """Returns the communication schedule. A p such as "0.9,0.4@9" becomes one of optax."""
    if not isinstance(config["p"], str):
        return config.draw
    first, later, step = re.split("[,@]", config["p"])
    phases = [optax.constant_schedule(float(first)), optax.constant_schedule(float(later))]
    return dataclasses.replace(config.draw, p=optax.join_schedules(phases, [int(step)]))


class Outcome(NamedTuple):
    params: np.ndarray  # [W, 9]
    copied: np.ndarray  # [W, 4]: what each copy would be if nothing were quantised
    seen: np.ndarray  # [W, examples]
    count: np.ndarray  # [W]
    exchanges: int
    model: dict  # the mean replica, by the names of an export
    score: float


class Trainer:
    def __init__(self, config, examples_of, has_nan, sizes):
        """`examples_of(worker, first_step)` gives the IDs of an epoch's examples, in their order."""
        self.config, self.examples_of, self.has_nan = config, functools.cache(examples_of), has_nan
        self.protocol, self.key = config["protocol"], keys.run_key(config["seed"])
        rounds = training.draw_rounds(schedule_of(config), self.key, 1, EPOCH * EPOCHS)
        self.contacts = np.asarray(gj.in_contact(rounds))
        self.dropped = np.asarray(draw_absences(self.key, 1, EPOCH * EPOCHS, W, config["drop_rate"]))
        self.sampled, self.sizes = sampled(config, range(W), 1 + np.arange(EPOCH * EPOCHS)), sizes
        self.outer = np.append(START, np.zeros(TRAINED))  # the copies come last, one of each
        self.x, self.velocity = np.tile(self.outer, (W, 1)), 0
        self.taken, self.count = np.zeros((2, W), int)  # steps, and the model state's count of examples
        self.m, self.v, self.error, self.correction, self.late = np.zeros((5, *self.x.shape))
        self.seen, self.late_weight = np.zeros((W, len(TARGETS))), np.zeros((W, 1))
        self.shares, self.read = np.array(config["shares"] or [1] * W), np.zeros(W, int)
        self.isolated, self.step, self.exchanges = np.zeros(W, bool), 0, 0
        self.is_scheduled, self.due = False, None
        self.drift, self.drift_weight, self.pull_weight = np.zeros_like(self.x), np.ones(W), np.ones(W)
        self.gain = 0.0

    def branch_from(self, earlier):
        """Takes the replicas, and the states of model and optimizer, of a run of another protocol."""
        for name in ("x", "m", "v", "seen"):
            values = getattr(earlier, name)
            getattr(self, name)[:] = values.mean(axis=0) if self.protocol == "all_reduce" else values
        self.taken = earlier.taken
        self.count = earlier.count.copy()
        self.outer = earlier.x.mean(axis=0)

    @property
    def weights(self):
        by_name = {"equal": np.ones(W), "steps": self.shares, "examples": self.sizes}
        return by_name[self.config["worker_weights"]] * self.sampled[self.step - 1]

    def epoch(self):
        """Trains. Returns the outcome if the run continues, and that if it ends here."""
        self.start_exchange()
        self.shares = np.minimum(self.shares, self.shares[~self.isolated].max())
        for _ in range(EPOCH):
            self.start_exchange()
            self.take_step()
        if self.config["on_nan"] == "restart" and self.isolated[0]:
            self.isolated[0] = False
            for array in (self.x, self.m, self.v, self.correction, self.seen, self.taken, self.count):
                array[0] = array[1]
            self.centre(np.ones(W, bool))
        ended = copy.copy(self)
        ended.start_exchange(at_once=True)
        ended.apply_correction()
        return self.outcome(), ended.outcome()

    def take_step(self):
        config = self.config
        may_leave = self.has_nan and config["on_nan"] != "continue" and not self.isolated[0]
        if may_leave and is_poisoned(self.count[0], config["on_nan"]):
            self.centre(np.arange(W) > 0)
        self.step += 1
        before, now = (
            np.ceil(one * self.shares / self.shares.max()) for one in (self.step - 1, self.step)
        )
        self.read += now > before
        absent = self.dropped[self.step - 1] | (self.step % np.array(config["pace"] or [1] * W) > 0)
        takes = (now > before) & ~absent & ~self.isolated & self.sampled[self.step - 1]
        ids, grads = np.array([self.batch(worker) for worker in range(W)]), np.zeros_like(self.x)
        grads[:, :TRAINED] = self.x[:, :TRAINED] - TARGETS[ids].mean(axis=1)
        if config["wire_bits"]:
            grads[:, len(START) :] = grads[:, :TRAINED] / np.sqrt(COPIES)
        if self.has_nan and takes[0] and is_poisoned(self.count[0], config["on_nan"]):
            grads[0, FRAGILE] = np.nan
            if config["on_nan"] != "continue":
                self.isolated[0], takes[0] = True, False
        np.add.at(self.seen, (np.flatnonzero(takes)[:, None], ids[takes]), 1)
        self.taken, self.count = self.taken + takes, self.count + BATCH * takes
        if self.protocol == "all_reduce":
            grads[:], self.exchanges = grads.mean(axis=0), self.exchanges + 1
        updates = self.updates(grads, takes)
        if self.protocol == "corrected_gossip":
            self.fade()
        if config.spec.needs_schedule and not config.has_separate_exchanges:
            pull = self.gossip(takes)  # with the parameters from before the step
            self.learn(pull)
            self.x = self.x + updates + pull + takes[:, None] * self.rate() * self.drift
            return
        self.x = self.x + updates + takes[:, None] * self.rate() * self.drift
        self.is_scheduled = self.protocol != "all_reduce" and self.step % config["period"] == 0
        if config.spec.needs_schedule:
            self.is_scheduled = self.contact(~self.isolated).any()
        if self.is_scheduled and config["share_statistics"]:
            self.seen[:] = np.average(self.seen, 0, self.weights)
            self.count[:] = self.count[self.weights > 0].max()
        if not config["overlap"]:
            self.start_exchange(at_once=True)
        if self.is_scheduled or self.step == self.due:
            self.apply_correction()

    def batch(self, worker):
        epoch, offset = divmod(self.read[worker] - 1, EPOCH)
        return self.examples_of(worker, epoch * EPOCH + 1).reshape(EPOCH, BATCH)[offset]

    def updates(self, grads, takes):
        if clip := self.config["clip"]:
            norms = np.sqrt(grads**2 @ np.repeat([1, COPIES], [len(START), TRAINED]))
            grads = grads * np.minimum(1, clip / norms[:, None])
        if self.config["optimizer"] == "adam":
            count = np.maximum(self.taken[:, None], 1)
            self.m[takes] = (0.9 * self.m + 0.1 * grads)[takes]
            self.v[takes] = (0.9 * self.v + 0.1 * grads**2)[takes]
            grads = self.m / (1 - 0.9**count) / (np.sqrt(self.v / (1 - 0.9**count)) + 0.1)
        elif momentum := self.config["momentum"]:
            self.m[takes] = (momentum * self.m + grads)[takes]
            grads = grads + momentum * self.m
        return np.where(takes[:, None], -self.rate() * grads, 0)

    def fade(self):
        """Returns the gain of corrected gossip, and shrinks the corrections if it has fallen."""
        gain = self.config["gain"] * (1 - self.isolated.sum() / (W - 1))
        self.drift, self.gain = self.drift * gain / max(self.gain, gain), gain
        return gain

    def learn(self, pull):
        """Updates the corrections of corrected gossip, which are divided by the learning rate."""
        if self.protocol == "corrected_gossip" and pull.any():
            gain = self.fade()
            rate = max(self.rate(), self.rate(ahead=int(1 / gain)))
            self.drift = (self.drift_weight / self.pull_weight)[
                :, None
            ] * self.drift + gain * pull / rate
            self.drift_weight = self.pull_weight

    def centre(self, active):
        if self.protocol == "corrected_gossip":
            self.start_exchange()
            self.apply_correction()
            mean = np.average(self.drift[active], 0, self.drift_weight[active])
            self.drift = active[:, None] * (self.drift - mean)

    def rate(self, ahead=0):
        config, done = self.config, self.step - 1 + ahead
        rate, warmup = config["learning_rate"], config["warmup"]
        rate *= 0.5 ** sum(done >= epoch * EPOCH for epoch in config["halve_after"])
        rate *= 0.1 ** sum(done >= epoch * EPOCH for epoch in config["tenth_after"])
        if config["schedule"] == "cosine":
            passed = np.clip((done - warmup) / (config["epochs"] * EPOCH - warmup), 0, 1)
            rate *= 0.55 + 0.45 * np.cos(np.pi * passed)
        return rate * min(1, (done + 1) / (warmup or 1))

    def contact(self, present):
        return self.contacts[self.step - 1] & present & present[:, None]

    def gossip(self, present):
        """Returns the pull of each worker's peers."""
        contact, own = self.contact(present), self.weights[:, None]
        self.exchanges += contact.sum() // 2
        alpha = contact * (1 / 3 if self.protocol in ("dpsgd", OWN) else self.config["alpha"])
        weights = alpha * 2 * own.T / (own + own.T)
        if np.linalg.eigvals(np.diag(weights.sum(axis=1)) - weights).real.max() > 2.001:
            weights = alpha * np.minimum(1, own.T / own)
        total = np.where(contact[..., None], weights[..., None] * self.x, 0).sum(axis=1)
        weight = weights.sum(axis=1, keepdims=True)
        if self.config["delayed"]:
            total[present], self.late[present] = self.late[present], total[present]
            weight[present], self.late_weight[present] = self.late_weight[present], weight[present]
        return total - weight * self.x

    def start_exchange(self, at_once=False):
        if not self.is_scheduled:
            return
        config, self.is_scheduled, self.due = self.config, False, self.step + self.config["overlap"]
        if config.spec.needs_schedule:
            self.correction = self.gossip(~self.isolated)
            self.pull_weight = self.weights / self.weights.mean()
            return
        self.exchanges += 1
        sent = (self.x - self.outer) * (self.weights / self.weights.mean())[:, None]
        if self.protocol == "sparse_loco":
            total = config["error_decay"] * self.error + sent
            ranks = np.argsort(-np.nan_to_num(abs(total), nan=np.inf), kind="stable").argsort()
            sent = np.where(ranks < config["fraction"] * len(START), total, 0)
            self.error, sent = total - sent, config["sparse_learning_rate"] * sent
        change = sent.mean(axis=0)
        if self.protocol == "diloco":
            self.velocity = config["outer_momentum"] * self.velocity + change
            change = config["outer_learning_rate"] * (change + config["outer_momentum"] * self.velocity)
        self.outer = self.outer + change
        if at_once:
            self.x = np.tile(self.outer, (W, 1))
        self.correction = self.outer - self.x

    def apply_correction(self):
        self.learn(self.correction)
        self.x, self.correction = self.x + self.correction, np.zeros_like(self.x)

    def outcome(self):
        active = ~self.isolated
        params, seen = (np.average(one[active], 0, self.weights[active]) for one in (self.x, self.seen))
        if self.config["aggregate_statistics"] == "rank0" and not self.config["share_statistics"]:
            seen = self.seen[active][0]
        score = np.square(params[:TRAINED] - HELD_OUT).sum() / 2
        model = {"params.exact": params[: len(START)], "state.seen": seen}
        model["state.count"] = self.count[active][0]
        exact, copied = np.split(self.x.copy(), [len(START)], axis=1)
        return Outcome(exact, copied, self.seen.copy(), self.count.copy(), self.exchanges, model, score)
