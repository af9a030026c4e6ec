"""The settings and events whose pairs are tested, and a seeded set of runs that covers every pair.

A factor maps the names of its levels to settings. Keys in capitals are not settings of `Config`.
"""

import functools
import itertools
import random

EPOCH, EPOCHS = 6, 4  # steps, and their number
COMMON = {"workers": 4, "batch_size": 16, "learning_rate": 0.05, "momentum": 0.0, "seed": 1}
_GOSSIP, _STEPS = {"protocol": "elastic_gossip"}, {"steps": EPOCHS * EPOCH, "eval_every": EPOCH}
_MODULE = "tests.support.own_methods"
OWN = f"{_MODULE}:mixing"
_CANDIDATES = 8  # for each case; the best covers more pairs, so fewer runs are needed
_PERIODIC = ("local_sgd", "diloco", "sparse_loco")
_ELASTIC = ("elastic_gossip", "corrected_gossip")
_COSTLY = ("branch", "group")  # these train a second run, so a case has them only for a new pair
_NOT_IN_A_GROUP = {  # a table has no such setting or event, or it trains the run alone
    *("checkpoint_every", "checkpoint_seconds", "export", "validate_every", "devices_per_worker"),
    *("EXTENDED_AFTER", "STOPPED_AFTER"),
}

FACTORS = {
    "protocol": {
        "uniform": _GOSSIP | {"p": 0.4},
        "pairing": _GOSSIP | {"peers": "pairing", "p": 0.6},
        "complete": _GOSSIP | {"peers": "graph", "graph": "complete", "routes": "every", "alpha": 0.4},
        "corrected": {"protocol": "corrected_gossip", "gain": 0.07, "p": 0.6},
        "dpsgd": {"protocol": "dpsgd", "order": "awc"},
        "own": {"protocol": OWN, "protocol_args": ("part=1",), "graph": f"{_MODULE}:circle"},
        "all_reduce": {"protocol": "all_reduce"},
        "local_sgd": {"protocol": "local_sgd"},
        "diloco": {"protocol": "diloco", "outer_momentum": 0.5, "outer_learning_rate": 0.8},
        "sparse_loco": {
            "protocol": "sparse_loco",
            "error_decay": 0.9,
            "sparse_learning_rate": 0.8,
            "compressor": f"{_MODULE}:largest",
            "fraction": 0.25,
        },
    },
    "p": {"": {}, "falling_p": {"p": "0.9,0.4@9"}},
    "start": {"": {}, "branch": {"init_from": "earlier"}},
    "company": {"": {}, "group": {"GROUP": True}},
    "event": {
        "": {},
        "signal": {"SIGNALS": (12,)},
        "two_resumes": {"SIGNALS": (4, 16)},
        "extension": {"EXTENDED_AFTER": 2},
        "callback": {"STOPPED_AFTER": 2},
    },
    "nan": {"": {}} | {one: {"on_nan": one} for one in ("stop", "isolate", "restart", "continue")},
    "period": {"period3": {"period": 3}, "period5": {"period": 5}},  # one divides an epoch
    "overlap": {"": {}, "overlap2": {"overlap": 2}, "overlap6": {"overlap": 6}},
    "balance": {"": {}, "balance": {"balance": True}, "shares": {"shares": (8, 6, 1, 5)}},
    "weights": {"": {}} | {one: {"worker_weights": one} for one in ("equal", "examples")},
    "participation": {"": {}, "half": {"participation": 0.5}},
    "absence": {"": {}, "drop": {"drop_rate": 0.2}, "pace": {"pace": (1, 1, 2, 1)}},
    "delayed": {"": {}, "delayed": {"delayed": True}},
    "wire": {"": {}, "bfloat16": {"wire_dtype": "bfloat16"}, "bits": {"wire_bits": 4}},
    "optimizer": {
        "": {},
        "momentum": {"momentum": 0.5},
        # With a tiny eps, the first step is equally large everywhere, and rounding decides a top-k.
        "adam": {"optimizer": "adam", "optimizer_args": ("b2=0.9", "eps=0.1")},
    },
    "schedule": {
        "": {},
        "cosine": {"schedule": "cosine"},
        "milestones": {"halve_after": (1,), "tenth_after": (3,)},
    },
    "warmup": {"": {}, "warmup": {"warmup": 3}},
    "clip": {"": {}, "clip": {"clip": 2.0}},
    "accumulate": {"": {}, "accumulate": {"accumulate": 2}},
    "length": {"epochs": {"epochs": EPOCHS}, "steps": _STEPS, "stream": _STEPS | {"STREAM": True}},
    "reading": {"": {}, "source": {"SOURCE": True}},
    "shards": {"": {}, "by_label": {"shards": "by_label"}, "by_group": {"shards": "by_group"}},
    "validation": {"": {}, "rarely": {"validate_every": 2}},
    "statistics": {
        "": {},
        "first_state": {"aggregate_statistics": "rank0"},
        "shared_state": {"share_statistics": True},
    },
    "devices": {
        "vmap": {"backend": "vmap"},
        "pmap": {"backend": "pmap"},
        "fsdp": {"backend": "shard_map", "devices_per_worker": 2},
    },
    "dispatch": {
        "": {},
        "heavy": {"HEAVY": True},
        "four_a_launch": {"HEAVY": True, "steps_per_launch": 4},
        "gpu": {"HEAVY": True, "PLATFORM": "gpu"},
        "tpu": {"HEAVY": True, "PLATFORM": "tpu"},
    },
    "checkpoints": {
        "": {},
        "every0": {"checkpoint_every": 0},
        "every1": {"checkpoint_every": 1},
        "every3": {"checkpoint_every": 3},
        "timed": {"checkpoint_seconds": 0.0},
    },
    "export": {"": {}, "export": {"export": "model.safetensors"}},
}

ACROSS_MACHINES = {
    "mean": {"": {}, "always": {"evaluate_mean": "always"}},
}
"""Further factors, which act only in the runs of tools/kill_machines.py."""

EXEMPT = {
    "chooses the data or the model, which the loop does not look into": (
        "dataset task task_args task_dir task_info task_object data_dir image_size "
        "text_file text_encoding text_field reader text_bytes augment "
        "validation_examples train_examples dirichlet_alpha model width dropout context layers "
        "features dtype"
    ),
    "changes only the arithmetic of one exchange, which tests/protocols compares with NumPy": (
        "variant phase start global_period slow_momentum slow_learning_rate fragments delay merge "
        "pattern pair_momentum pair_learning_rate bits chunk tile value_bits pack_indices "
        "mean_over_senders beta mu nesterov track weights gamma"
    ),
    "belongs to the asynchronous trainer, whose result depends on timing": (
        "asynchronous ray straggler exchange_timeout worker_resources"
    ),
    "says which process holds which state; see tests/cluster and tests/runner/recovery": (
        "workers_per_process checkpoints collect_models abandon"
    ),
    "is tested with pauses and options in tests/runner/trainer/test_control.py": (
        "controller target_distance byte_budget control_every"
    ),
    "sets the steps or the rate; see tests/runner/test_schedules_and_length.py": (
        "total_examples decay_for final_rate"
    ),
    "is derived from the protocol": "protocol_info",
    "changes only the local optimizer; see tests/runner/config/test_layerwise.py": "layerwise",
    "changes no model": "log profile cache download accept_changes layer_metrics",
    "is set only by stored runs; see tests/runner/test_own_optimizer.py": "plain_task strict_task",
    "is set only by stored runs; see tests/runner/test_sources.py": "holds_out_tenth",
    "is derived from the length; see tests/runner/config/test_outer.py": "derived_defaults",
    "finds or keeps the start of a branch; see tests/runner/test_results_folder.py": (
        "init_folders origin keep_every keep_steps"
    ),
    "is only for the runs of earlier releases; see tests/compat": "shuffle_intervals",
    "is given in every run's life": "out resume if_exists",
}

# Combinations of three or more that deserve a run of their own.
_CHOSEN = (
    "pairing shares restart period3 two_resumes stream every1 vmap",
    "diloco overlap2 period3 callback every1 export vmap",
    "local_sgd overlap6 period5 shares extension bfloat16 timed vmap",
    "complete shares isolate overlap2",
    "pairing delayed heavy vmap",
    "local_sgd bfloat16 fsdp",
    "uniform overlap6 period3 restart extension",
    "diloco overlap2 period3 extension every3 pmap",
    "local_sgd half examples by_group period5 two_resumes export vmap",
    "continue clip",
    "corrected period3 overlap2 restart milestones two_resumes steps pmap",
    "corrected period3 overlap6 shares isolate extension bfloat16 stream vmap",
)


def settings_of(case):
    """Merges the settings of a case, which maps factors to levels. A later factor wins."""
    settings = {}
    for factor, levels in (FACTORS | ACROSS_MACHINES).items():
        if factor in case:
            settings |= levels[case[factor]]
    return settings


def _apart(settings):
    """Returns the settings that move a run's exchanges out of its steps."""
    names = [name for name in ("participation", "overlap", "shares", "balance") if name in settings]
    if settings.get("worker_weights") == "examples":
        names.append("worker_weights")
    return names


def conflict(settings):
    """Returns two settings that must be refused together, or None."""
    protocol, given = settings.get("protocol", "elastic_gossip"), settings.keys()
    apart = _apart(settings)
    absent = [name for name in ("drop_rate", "pace") if name in given]
    pairs = [
        *itertools.product(apart, [*absent, "delayed"]),
        ("STREAM", "shards"),
        ("wire_bits", "delayed"),
        ("participation", "balance"),
    ]
    if protocol not in ("local_sgd", "diloco"):
        pairs.append(("protocol", "participation"))
    if "share_statistics" in given:
        needs_gossip = (
            absent or "wire_bits" in given or settings.get("on_nan") in ("isolate", "restart")
        )
        if needs_gossip or settings.get("protocol", "diloco") not in (*_PERIODIC, "all_reduce"):
            return "protocol", "share_statistics"
    if protocol == OWN:
        pairs += [("protocol", "delayed"), ("protocol", "wire_dtype")]
    if protocol in ("dpsgd", "all_reduce", OWN):
        pairs += [("protocol", name) for name in apart]
    if protocol not in (*_ELASTIC, "dpsgd"):
        pairs += [("protocol", name) for name in absent]
        pairs += [("protocol", "on_nan")] * (settings.get("on_nan") in ("isolate", "restart"))
    if protocol not in _ELASTIC:
        pairs.append(("protocol", "wire_bits"))
    if settings.get("schedule") == "cosine":
        pairs.append(("schedule", "EXTENDED_AFTER"))
    if settings.get("checkpoint_every") == 0:
        pairs.append(("checkpoint_every", "export"))
    if "participation" in given:  # it needs a protocol that refuses these
        pairs += [("participation", "wire_bits")]
        pairs += [("participation", "on_nan")] * (settings.get("on_nan") in ("isolate", "restart"))
    return next((pair for pair in pairs if {*pair} <= given), None)


def cannot_meet(settings):
    """Whether one of the settings would have no effect beside another, although neither is refused."""
    if isinstance(settings.get("p"), str):
        has_p = settings.get("protocol", "elastic_gossip") in _ELASTIC and "routes" not in settings
        if not has_p or {"participation", "share_statistics"} & settings.keys():
            return True
    if "GROUP" in settings:
        trains_alone = _apart(settings) or settings.get("on_nan", "continue") != "continue"
        if trains_alone or _NOT_IN_A_GROUP & settings.keys():
            return True
    if settings.get("protocol") == "corrected_gossip" and "delayed" in settings:
        return True
    return "SOURCE" in settings and "STREAM" in settings


def _is_possible(settings):
    return not (conflict(settings) or cannot_meet(settings))


def ends_in_nan(settings):
    """Whether the NaN of one parameter reaches all, through the norm of a gradient that is applied."""
    can_isolate = settings.get("protocol", "dpsgd") in (*_ELASTIC, "dpsgd")
    can_isolate &= not {"participation", "share_statistics"} & settings.keys()
    continues = settings.get("on_nan") == "continue" or ("on_nan" in settings and not can_isolate)
    return continues and "clip" in settings


def pairs_in(levels):
    """Returns the pairs among some (factor, level)."""
    return [pair for pair in itertools.combinations(sorted(levels), 2) if pair[0][0] != pair[1][0]]


PAIRS = pairs_in((factor, level) for factor, levels in FACTORS.items() for level in levels)
REFUSED = [pair for pair in PAIRS if conflict(settings_of(dict(pair)))]
POSSIBLE = {pair for pair in PAIRS if _is_possible(settings_of(dict(pair)))}


def checked_by(case):
    """Returns the pairs that a run checks. One that compares NaN with NaN checks only their cause."""
    is_void = ends_in_nan(settings_of(case))
    return {*pairs_in(level for level in case.items() if not is_void or level[0] in ("nan", "clip"))}


def completed(case, factors, rng, uncovered=frozenset()):
    """Draws a level of each further factor, among those that cover the most `uncovered` pairs."""
    case = dict(case)

    def merit(level):
        settings = settings_of(case | dict([level]))
        new = sum(tuple(sorted((level, other))) in uncovered for other in case.items())
        luck = rng.random() - (level[1] in _COSTLY)
        return _is_possible(settings), not ends_in_nan(settings), new + luck

    for factor in [factor for factor in factors if factor not in case]:
        case.update([max(((factor, one) for one in factors[factor]), key=merit)])
    assert _is_possible(settings_of(case))
    return {factor: case[factor] for factor in factors}


@functools.cache
def covering():
    """Returns cases without a conflict, which together hold every pair that is possible."""
    rng = random.Random(13)
    uncovered = set(POSSIBLE)
    cases = []
    factor_of = {level: factor for factor, levels in FACTORS.items() for level in levels}
    plain = {factor: next(iter(levels)) for factor, levels in FACTORS.items()}
    chosen = [plain | {factor_of[level]: level for level in one.split()} for one in _CHOSEN]
    while uncovered:
        starts = [chosen.pop(0)] if chosen else rng.choices(sorted(uncovered), k=_CANDIDATES)
        drawn = [completed(dict(start), FACTORS, rng, uncovered) for start in starts]
        cases.append(max(drawn, key=lambda case: len(checked_by(case) & uncovered)))
        uncovered -= checked_by(cases[-1])
    return cases


def name_of(case):
    return "-".join(filter(None, dict(case).values()))
