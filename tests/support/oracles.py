"""What each protocol computes, in NumPy, written from the papers. Nothing here imports the library.

A trajectory oracle takes the initial parameters [W, n], the gradients of all steps [T, W, n] and the
rounds, and returns the parameters after each step, [T, W, n]. Its local optimizer is SGD with momentum:
`u = -γ m`, `m ← ½ m + g`.

A single-step oracle, at the end of this file, follows the table of updates in the Elastic Gossip thesis
(https://arxiv.org/abs/1812.02407). It takes `peer` (each worker's selection, or -1), the step, one leaf
of the parameters and of the local updates [W, ...], and EASGD's centre [...]. It returns the new
parameters and centre.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

RATE, MOMENTUM = 0.3, 0.5


class Rounds(NamedTuple):
    """One round: its step, the mixing matrix, and who receives from whom."""

    steps: list[int]
    mixing: list[np.ndarray]  # [W, W]
    receives: list[np.ndarray]  # bool [W, W]: [i, k] where i receives from k


Oracle = Callable[[np.ndarray, np.ndarray, Rounds], np.ndarray]


class Sgd:
    """The local optimizer of all workers."""

    def __init__(self):
        self.buffer = 0.0

    def __call__(self, gradient: np.ndarray) -> np.ndarray:
        self.buffer = MOMENTUM * self.buffer + gradient
        return -RATE * self.buffer


def mean(x: np.ndarray) -> np.ndarray:
    return np.broadcast_to(x.mean(axis=0), x.shape)


def stepwise(step: Callable[..., np.ndarray]) -> Oracle:
    """Builds an oracle from a stateful step function of (x, u, t, W_t, receives_t)."""

    def oracle(x: np.ndarray, gradients: np.ndarray, rounds: Rounds) -> np.ndarray:
        local, found = Sgd(), []
        for g, t, mixing, receives in zip(gradients, *rounds, strict=True):
            x = step(x, local(g), t, mixing, receives)
            found.append(x)
        return np.array(found)

    return oracle


def shares(receives: np.ndarray) -> np.ndarray:
    """The column-stochastic matrix P: column k is how worker k distributes its mass."""
    out = receives.sum(axis=0)
    return (receives + np.eye(len(receives))) / (1 + out)


def push_sum(x, gradients, rounds):
    local, held, weight, found = Sgd(), x, np.ones(len(x)), []
    for g, receives in zip(gradients, rounds.receives, strict=True):
        held = shares(receives) @ (held + local(g))
        weight = shares(receives) @ weight
        found.append(held / weight[:, None])
    return np.array(found)


def gosgd(x, gradients, rounds):
    local, weight, found = Sgd(), np.full(len(x), 1 / len(x)), []
    for g, receives in zip(gradients, rounds.receives, strict=True):
        x = x + local(g)
        held = shares(receives) @ (weight[:, None] * x)
        weight = shares(receives) @ weight
        x = held / weight[:, None]
        found.append(x)
    return np.array(found)


def overlap_push_sum(x, gradients, rounds):
    """Algorithm 2 of the SGP paper with τ = 1: a sender keeps its share, and the rest is in flight."""
    local, held, weight, found = Sgd(), x, np.ones(len(x)), []
    on_its_way, its_weight = np.zeros_like(x), np.zeros(len(x))
    for g, receives in zip(gradients, rounds.receives, strict=True):
        p = shares(receives)
        kept = np.diag(p)
        sent = (p - np.diag(kept)) @ held, (p - np.diag(kept)) @ weight
        held = kept[:, None] * held + on_its_way + local(g)
        weight = kept * weight + its_weight
        on_its_way, its_weight = sent
        found.append(held / weight[:, None])
    return np.array(found)


def late_mixing(x, gradients, rounds):
    """Mixing with the neighbours' parameters of the previous step."""
    local, found, before, mixing_before = Sgd(), [], x, np.eye(len(x))
    for g, mixing in zip(gradients, rounds.mixing, strict=True):
        others = mixing_before - np.diag(np.diag(mixing_before))
        away = others @ before - others.sum(axis=1, keepdims=True) * x
        before, mixing_before = x, mixing
        x = x + local(g) + away
        found.append(x)
    return np.array(found)


def dpsgd_atc(x, gradients, rounds):
    return stepwise(lambda x, u, t, mixing, receives: mixing @ (x + u))(x, gradients, rounds)


def local_sgd(period):
    return stepwise(lambda x, u, t, *_: mean(x + u) if t % period == 0 else x + u)


def post_local_sgd(start, period):
    def oracle(x, gradients, rounds):
        local, found = Sgd(), []
        for g, t in zip(gradients, rounds.steps, strict=True):
            x = x + local(mean(g) if t <= start else g)
            if t > start and t % period == 0:
                x = mean(x)
            found.append(x)
        return np.array(found)

    return oracle


def gossip_pga(period):
    return stepwise(lambda x, u, t, mixing, _: mean(x + u) if t % period == 0 else mixing @ (x + u))


def diloco(rate, momentum, period):
    def oracle(x, gradients, rounds):
        slow, v = x[0], 0.0

        def step(x, u, t, *_):
            nonlocal slow, v
            x = x + u
            if t % period:
                return x
            away = slow - x.mean(axis=0)
            v = momentum * v + away
            slow = slow - rate * (away + momentum * v)
            return np.broadcast_to(slow, x.shape)

        return stepwise(step)(x, gradients, rounds)

    return oracle


def slowmo(beta, alpha, gamma, period):
    """In the paper's units. `gamma` maps a step, from 0, to its rate; a period uses the mean rate."""

    def oracle(x, gradients, rounds):
        slow, v = x[0], 0.0

        def step(x, u, t, *_):
            nonlocal slow, v
            x = x + u
            if t % period:
                return x
            now, away = np.mean([gamma(i) for i in range(t - period, t)]), slow - x.mean(axis=0)
            slow = slow - alpha * (now * beta * v + away)
            v = beta * v + (away / now if now else 0)
            return np.broadcast_to(slow, x.shape)

        return stepwise(step)(x, gradients, rounds)

    return oracle


def streaming_diloco(rate, momentum, period, fragments, delay, merge):
    """`fragments` is a list of slices, one for each fragment."""

    def oracle(x, gradients, rounds):
        slow, v, waiting = x[0].copy(), np.zeros(x.shape[1]), {}
        turn = period // len(fragments)

        def step(x, u, t, *_):
            x = x + u
            if t % turn == 0:
                number = (t % period) // turn
                waiting[t + delay] = (
                    number,
                    slow[fragments[number]] - x[:, fragments[number]].mean(axis=0),
                )
            if t in waiting:
                number, away = waiting.pop(t)
                which = fragments[number]
                v[which] = momentum * v[which] + away
                slow[which] -= rate * (away + momentum * v[which])
                x[:, which] = merge * x[:, which] + (1 - merge) * slow[which]
            return x

        return stepwise(step)(x, gradients, rounds)

    return oracle


def noloco(a, b, c, period):
    def oracle(x, gradients, rounds):
        slow, move = x, np.zeros_like(x)

        def step(x, u, t, mixing, _):
            nonlocal slow, move
            x = x + u
            if t % period:
                return x
            move = a * move + b * (mixing @ (x - slow)) + c * (mixing @ slow - slow)
            slow = slow + move
            return slow

        return stepwise(step)(x, gradients, rounds)

    return oracle


def sparse_loco(compress, period, beta, alpha):
    def oracle(x, gradients, rounds):
        slow, error = x[0], np.zeros_like(x)

        def step(x, u, t, *_):
            nonlocal slow, error
            x = x + u
            if t % period:
                return x
            error = beta * error + slow - x
            sent = np.array([compress(row) for row in error])
            error = error - sent
            slow = slow - alpha * sent.mean(axis=0)
            return np.broadcast_to(slow, x.shape)

        return stepwise(step)(x, gradients, rounds)

    return oracle


def quasi_global_momentum(beta, mu, nesterov):
    """In the paper's units: gradients -u / γ, with the constant γ = 1."""

    def oracle(x, gradients, rounds):
        held = np.zeros_like(x)

        def step(x, u, t, mixing, _):
            nonlocal held
            g = -u
            now = beta * held + g
            new = mixing @ (x - (g + beta * now if nesterov else now))
            held = mu * held + (1 - mu) * (x - new)
            return new

        return stepwise(step)(x, gradients, rounds)

    return oracle


def gradient_tracking_of_updates(x, gradients, rounds):
    """y_0 = u_0, y_t+1 = W y_t + u_t+1 - u_t, and θ_t+1 = W (θ_t + y_t)."""
    local, found, y, before, mixing_before = Sgd(), [], None, None, None
    for g, mixing in zip(gradients, rounds.mixing, strict=True):
        u = local(g)
        y = u if y is None else mixing_before @ y + u - before
        x = mixing @ (x + y)
        before, mixing_before = u, mixing
        found.append(x)
    return np.array(found)


def gradient_tracking_of_gradients(x, gradients, rounds):
    local, found, y, before, mixing_before = Sgd(), [], None, None, None
    for g, mixing in zip(gradients, rounds.mixing, strict=True):
        y = g if y is None else mixing_before @ y + g - before
        x = mixing @ (x + local(y))
        before, mixing_before = g, mixing
        found.append(x)
    return np.array(found)


def corrected_gossip(alpha, gain):
    """ProxSkip's control variate, fed by the pulls of Elastic Gossip."""

    def oracle(x, gradients, rounds):
        correction = np.zeros_like(x)

        def step(x, u, t, mixing, receives):
            nonlocal correction
            contact = receives | receives.T
            pull = alpha * (contact @ x - contact.sum(axis=1, keepdims=True) * x)
            correction = correction + gain * pull
            return x + u + pull + correction

        return stepwise(step)(x, gradients, rounds)

    return oracle


def exact_diffusion(is_half):
    """D²: θ_t+1 = W (2 θ_t - θ_t-1 + u_t - u_t-1), with (I + W) / 2 for exact diffusion."""

    def oracle(x, gradients, rounds):
        local, found, before = Sgd(), [], None
        for g, mixing in zip(gradients, rounds.mixing, strict=True):
            w, u = (np.eye(len(x)) + mixing) / 2 if is_half else mixing, local(g)
            point = x + u if before is None else 2 * x - before[0] + u - before[1]
            before = x, u
            x = w @ point
            found.append(x)
        return np.array(found)

    return oracle


def choco(compress, gamma):
    """With s_i = Σ_k w_ik x_k, as the papers keep it."""

    def oracle(x, gradients, rounds):
        public, sums = np.zeros_like(x), np.zeros_like(x)

        def step(x, u, t, mixing, receives):
            nonlocal public, sums
            x = x + u
            if not receives.any():
                return x
            q = np.array([compress(row) for row in x - public])
            public = public + q
            sums = sums + mixing @ q
            return x + gamma * (sums - public)

        return stepwise(step)(x, gradients, rounds)

    return oracle


def staggered_easgd(alpha, period):
    def oracle(x, gradients, rounds):
        centre = x[0]

        def step(x, u, t, *_):
            nonlocal centre
            away = np.zeros_like(x)
            for i in range(len(x)):
                if len(x) > 1 and (t + i * period // len(x)) % period == 0:
                    away[i] = alpha * (x[i] - centre)
            centre = centre + away.sum(axis=0)
            return x + u - away

        return stepwise(step)(x, gradients, rounds)

    return oracle


def eamsgd(alpha, period):
    """v ← δ v - γ g, in the form whose parameters are the look-ahead point x + δ v."""

    def oracle(x, gradients, rounds):
        centre, v, found = x[0], np.zeros_like(x), []
        for g, t in zip(gradients, rounds.steps, strict=True):
            v = MOMENTUM * v - RATE * g
            new = x + MOMENTUM * v - RATE * g
            if t % period == 0 and len(x) > 1:
                away = alpha * (x - centre)
                new, centre = new - away, centre + away.sum(axis=0)
            x = new
            found.append(x)
        return np.array(found)

    return oracle


def top_k(count):
    """The entries of largest magnitude."""

    def compress(row: np.ndarray) -> np.ndarray:
        kept = np.argsort(-np.abs(row), kind="stable")[:count]
        found = np.zeros_like(row)
        found[kept] = row[kept]
        return found

    return compress


def sign(row: np.ndarray) -> np.ndarray:
    return np.where(row >= 0, 1, -1) * np.abs(row).mean()


# Single-step oracles.

Update = Callable[..., tuple[np.ndarray, np.ndarray]]


def contacts(peer: np.ndarray) -> list[tuple[int, int]]:
    """Every exchange twice, seen from both sides; a pair that picked each other is one exchange."""
    picks = {(i, int(k)) for i, k in enumerate(peer) if k >= 0}
    return sorted(picks | {(k, i) for i, k in picks})


def no_communication(peer, step, params, updates, center):
    return params + updates, center


def all_reduce(peer, step, params, updates, center):
    # SGD's updates are linear in the gradients: their mean is the update of the mean gradient.
    return params + updates.mean(axis=0), center


def elastic_gossip(alpha: float) -> Update:
    def update(peer, step, params, updates, center):
        new = params + updates
        for i, k in contacts(peer):
            new[i] -= alpha * (params[i] - params[k])
        return new, center

    return update


def gossiping_sgd_pull(peer, step, params, updates, center):
    new = params + updates
    for i, k in enumerate(peer):
        if k >= 0:
            new[i] -= (params[i] - params[k]) / 2
    return new, center


def gossiping_sgd_push(peer, step, params, updates, center):
    held = [[replica] for replica in params]
    for i, k in enumerate(peer):
        if k >= 0:
            held[k].append(params[i])
    return np.stack([np.mean(replicas, axis=0) for replicas in held]) + updates, center


def dpsgd(order: str) -> Update:
    """https://arxiv.org/abs/1705.09056, on the contacts, with Metropolis-Hastings weights."""

    def update(peer, step, params, updates, center):
        before = params + updates if order == "atc" else params
        new, pairs = params + updates, contacts(peer)
        degree = [sum(i == one for i, _ in pairs) for one in range(len(peer))]
        for i, k in pairs:
            new[i] -= (before[i] - before[k]) / (1 + max(degree[i], degree[k]))
        return new, center

    return update


def elastic_averaging(alpha: float, period: int) -> Update:
    def update(peer, step, params, updates, center):
        if step % period or len(peer) == 1:  # one worker alone is plain SGD
            return params + updates, center
        away = params - center
        return params + updates - alpha * away, center + alpha * away.sum(axis=0)

    return update
