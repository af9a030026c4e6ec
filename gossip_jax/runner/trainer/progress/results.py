"""The metrics of an epoch, and the result of a run."""

from typing import Any, NamedTuple

# These are prefixes of stored names, as are `OF_PROCESSES` and `_SPEED`.
_OF_WORKERS = "worker_validation_"
_MEASURED = ("training_", "protocol_", "gradient_norm", "consensus_distance/")

COMPUTING = "computing"
DATA = "waiting_for_data"
PEERS = "waiting_for_peers"
ACTIVITIES = (COMPUTING, DATA, PEERS, "scoring", "saving")
"""What a process spends its time on. Saving includes the trackers and the callback."""
OF_PROCESSES = "process_seconds_"
_SPEED = ("examples_per_second", "units_per_second", "wall_seconds_per_update", OF_PROCESSES)

Speed = dict[str, Any]
"""A run's throughput and its processes' times, by the names that `EpochMetrics.speed` lists."""


class EpochMetrics(NamedTuple):
    """A line of metrics.jsonl."""

    epoch: int
    updates: int  # steps since the start; all counts are cumulative
    training_loss: float  # mean over workers and over the epoch's steps
    scores: dict[str, float]
    """Validation scores for each value of the task's score: `validation_accuracy_mean` over workers,
    `validation_accuracy_min`, `validation_accuracy_max`, and `validation_accuracy_aggregate` of the
    mean replica if it was recorded."""
    consensus_distance: float
    exchanges: float  # NaN if unknown, like the bytes
    bytes_sent_per_worker: float  # mean over workers
    seconds: float
    other_bytes_sent_per_worker: float | None = None  # beside the protocol's; None on one host
    mean_age: int = 0
    """Steps since the mean replica's scores and the consensus distance were last measured. Unless this
    is 0, ignore them: they are NaN, or in old records the earlier values. Across hosts, the step of the
    last measurement is stored, as `mean_updates`."""
    bytes_needed_per_worker: float | None = None  # the part of the bytes sent that contacts need
    worker_scores: dict[str, list[float]] | None = None
    """Each worker's validation score by metric, NaN if it is lost; stored as
    `worker_validation_accuracy`. None if it was not recorded."""
    measurements: dict[str, float] | None = None
    """What the user has asked for: `training_NAME` of the loss, `protocol_NAME`, and with
    `--layer-metrics` `gradient_norm`, `gradient_norm/LAYER` and `consensus_distance/LAYER`."""
    diverged: bool = False
    """Whether an active worker held NaN or infinity. The scores then mean nothing, even if finite."""
    examples: int | None = None
    """The examples that all workers have trained on. None in a run begun before release 0.10.0."""
    units: float | None = None
    """The sum of the task's `count` over those examples, such as tokens; None if it is not known."""
    worker_training_loss: list[float] | None = None
    """Each worker's mean loss on its own batches since the previous validation; NaN without a step."""
    worker_largest_loss: list[float] | None = None
    """Each worker's largest loss in one of those steps."""
    speed: Speed | None = None
    """What the clocks have measured since the previous validation, or since the run was resumed.

    Like `seconds`, these values differ between equal runs, and their names contain "second":

    - `examples_per_second` of all workers per second of training, and `units_per_second` of the
      task's `count`, if it has one.
    - `wall_seconds_per_update`, which includes scoring and saving.
    - `process_seconds_computing`, and likewise `_waiting_for_data`, `_waiting_for_peers`, `_scoring`
      and `_saving`: lists by process ID, with NaN for an absent process. An asynchronous run lists
      its workers instead.
    """

    def flat(self) -> dict[str, Any]:
        """Returns all values by their stored names."""
        values = self._asdict()
        step = self.updates - values.pop("mean_age")
        values["mean_updates"] = None if self.other_bytes_sent_per_worker is None else step
        by_worker = values.pop("worker_scores") or {}
        measured = values.pop("measurements") or {}
        speed = values.pop("speed") or {}
        worker_entries = {_OF_WORKERS + name: scores for name, scores in by_worker.items()}
        return _flat(values) | measured | worker_entries | speed

    @classmethod
    def of(cls, flat: dict[str, Any]) -> EpochMetrics:
        """Reads values by their stored names. Raises KeyError if a value is missing or unknown."""
        values = cls._field_defaults | flat
        values["mean_age"] = flat["updates"] - values.pop("mean_updates", flat["updates"])
        names = [name for name in flat if name.startswith(_OF_WORKERS)]
        by_worker = {name.removeprefix(_OF_WORKERS): values.pop(name) for name in names}
        values["worker_scores"] = by_worker or None
        names = [name for name in flat if name.startswith(_MEASURED) and name not in cls._fields]
        values["measurements"] = {name: values.pop(name) for name in names} or None
        values["speed"] = {name: values.pop(name) for name in flat if name.startswith(_SPEED)} or None
        return cls(**_divided(values, cls._fields, ("validation_",)))


class Result(NamedTuple):
    """The result of a finished run."""

    scores: dict[str, Any]
    """Test scores for each value of the task's score: `rank0_accuracy` of worker 0,
    `aggregate_accuracy` of the mean replica, and `worker_accuracy`, the list of all."""
    consensus_distance: float
    exchanges: float  # NaN if unknown, like the bytes
    bytes_sent_per_worker: float  # mean over workers
    share_of_all_reduce_bytes: float  # relative to All-reduce SGD over the same steps
    updates: int
    updates_per_second: float
    other_bytes_sent_per_worker: float | None = None  # beside the protocol's; None on one host
    bytes_needed_per_worker: float | None = None
    """The part of the bytes sent that the protocol's contacts need; None if it was not counted."""
    needed_share_of_all_reduce_bytes: float | None = None
    parameters: int | None = None  # the trained ones of a replica; None before release 0.11.0
    is_mean_coded: bool | None = None
    """Whether the mean replica is an estimate, because it travelled in the code of `--wire-bits`.
    None before release 0.11.0, when it was always exact."""

    def flat(self) -> dict[str, Any]:
        """Returns all values by their stored names."""
        return _flat(self._asdict())

    @classmethod
    def of(cls, flat: dict[str, Any]) -> Result:
        """Reads values by their stored names. Raises KeyError if a value is missing or unknown."""
        values = cls._field_defaults | flat
        return cls(**_divided(values, cls._fields, ("rank0_", "aggregate_", "worker_")))


def _flat(values: dict[str, Any]) -> dict[str, Any]:
    """Replaces `scores` by its entries, and leaves out what the run did not count."""
    flat = {}
    for name, value in values.items():
        if name == "scores":
            flat.update(value)
        elif value is not None:
            flat[name] = value
    return flat


def _divided(
    flat: dict[str, Any], fields: tuple[str, ...], prefixes: tuple[str, ...]
) -> dict[str, Any]:
    """Inverts `_flat`: entries that are not fields become `scores`, and must have these prefixes."""
    others = {name: flat[name] for name in fields if name != "scores"}
    scores = {name: value for name, value in flat.items() if name not in others}
    for name in scores:
        if not name.startswith(prefixes):
            raise KeyError(name)
    return others | {"scores": scores}
