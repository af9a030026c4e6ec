"""Combinations of optax's wrappers with a protocol, and their outcomes, as shown in docs/optax.md.

In each row, `sgd` is the local optimizer, `gossip` a protocol, and `draw` its communication schedule.
"""

from typing import NamedTuple


class Row(NamedTuple):
    """One row of the table: an expression that builds an optimizer, and its outcome."""

    wrapper: str
    expression: str
    outcome: str  # "agree" or "refused"
    remark: str


ROWS = (
    Row(
        "clipping, weight decay, schedules",
        "decentralise(optax.chain(optax.clip(1.0), sgd), gossip, draw)",
        "agree",
        "they are part of the local optimizer",
    ),
    Row(
        "keep_params_nonnegative",
        "optax.chain(decentralise(sgd, gossip, draw), optax.keep_params_nonnegative())",
        "agree",
        "inside `decentralise`, an exchange could still make parameters negative",
    ),
    Row(
        "scale",
        "optax.chain(decentralise(optax.scale_by_adam(), gossip, draw), optax.scale(-0.05))",
        "refused",
        "the exchange would be scaled by −0.05 as well; put the learning rate inside",
    ),
    Row(
        "sgd",
        "optax.chain(decentralise(optax.identity(), gossip, draw), sgd)",
        "refused",
        "gossip before the optimizer would push replicas apart; put `sgd` inside",
    ),
    Row(
        "chain",
        "decentralise(sgd, lambda local: optax.chain(gossip, local), draw)",
        "refused",
        "likewise; put `gossip` last",
    ),
    Row(
        "MultiSteps",
        "decentralise(optax.MultiSteps(sgd, 2), gossip, draw)",
        "agree",
        "periods count micro-steps, so double the schedule's and the protocol's `period`; "
        "`all_reduce` communicates once per accumulated gradient, unless there is a "
        "`should_skip_update_fn`",
    ),
    Row(
        "MultiSteps",
        "optax.MultiSteps(decentralise(sgd, gossip, draw), 2).gradient_transformation()",
        "agree",
        "each exchange runs twice, and only the second is applied; prefer the row above, except for "
        "`exact_diffusion`, `gradient_tracking` and `quasi_global_momentum`, which add to each update",
    ),
    Row(
        "masked",
        "decentralise(sgd, lambda local: optax.chain(local, optax.masked(gossip, True)), draw)",
        "agree",
        "only what the mask selects is exchanged, such as adapters or a backbone; a masked "
        "`all_reduce` goes before `local`",
    ),
    Row(
        "partition",
        "optax.partition({'all': decentralise(sgd, gossip, draw)}, 'all')",
        "agree",
        "one label can gossip while another trains locally",
    ),
    Row(
        "inject_hyperparams",
        "decentralise(sgd, lambda local: optax.chain(local, injected(alpha=0.5)), draw)",
        "agree",
        "with `injected = optax.inject_hyperparams(gj.elastic_gossip)`, α can follow a schedule. "
        "A protocol's `learning_rate` belongs in `static_args`",
    ),
    Row(
        "apply_if_finite",
        "decentralise(optax.apply_if_finite(sgd, 3), gossip, draw)",
        "agree",
        "around `decentralise`, workers that disagree would deadlock",
    ),
    Row(
        "schedule_free",
        "optax.contrib.schedule_free(decentralise(sgd, gossip, draw), 0.05)",
        "agree",
        "evaluate with `schedule_free_eval_params(*gj.metrics.mean_replica((opt_state, params)))`",
    ),
    Row(
        "schedule_free",
        "decentralise(optax.contrib.schedule_free(sgd, 0.05), gossip, draw)",
        "refused",
        "its second copy of the parameters would drift apart",
    ),
    Row(
        "ema",
        "decentralise(optax.chain(sgd, optax.ema(0.5)), gossip, draw)",
        "agree",
        "this averages updates; each worker can average its parameters with `optax.incremental_update`",
    ),
    Row(
        "lookahead",
        "optax.lookahead(decentralise(sgd, gossip, draw), 5, 0.5)",
        "agree",
        "only the fast parameters are exchanged",
    ),
    Row(
        "lookahead",
        "decentralise(optax.lookahead(sgd, 5, 0.5), gossip, draw)",
        "agree",
        "both fast and slow parameters are exchanged, which doubles the traffic",
    ),
    Row(
        "sam",
        "optax.contrib.sam(decentralise(sgd, gossip, draw), optax.sgd(0.05))",
        "agree",
        "each exchange runs `sync_period` times, and only the last one is applied",
    ),
    Row(
        "sam",
        "decentralise(optax.contrib.sam(sgd, optax.sgd(0.05)), gossip, draw)",
        "refused",
        "it would restore the parameters from before the exchange",
    ),
    Row(
        "split_real_and_imaginary",
        "optax.contrib.split_real_and_imaginary(decentralise(sgd, gossip, draw))",
        "agree",
        "a complex parameter is sent as two real ones",
    ),
    Row(
        "mechanize, madgrad, cocob",
        "decentralise(optax.contrib.mechanize(sgd), gossip, draw)",
        "refused",
        "they compute the parameters from the initial ones, which undoes each exchange",
    ),
    Row(
        "lbfgs",
        "decentralise(optax.lbfgs(), gossip, draw)",
        "refused",
        "its line search would use each worker's own loss",
    ),
)

_SHOWN = {
    "agree": "works",
    "refused": "raises an error",
}


def markdown() -> str:
    """The table as it appears in docs/optax.md."""
    lines = ["| wrapper | written as | outcome | remark |", "| --- | --- | --- | --- |"]
    for row in ROWS:
        lines.append(f"| {row.wrapper} | `{row.expression}` | {_SHOWN[row.outcome]} | {row.remark} |")
    return "\n".join(lines) + "\n"
