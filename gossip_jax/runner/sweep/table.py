"""A table of experiments: its rows, the settings of their runs, and the names of their folders.

A table's `expand` makes several rows from one row of its file, which is their *origin*. A *size* is one
combination of the expanded values, such as a number of workers and a model, and a *method* is what is
compared at each size. A row's *grid* lists the values to tune, and a *choice* is one point of the grid.
"""

import dataclasses
import hashlib
import itertools
import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossip_jax.runner.config import OnNan, Resolved, resolve, user_objects
from gossip_jax.runner.config.optimizers import SPANS
from gossip_jax.runner.config.origin import split_step
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.flag_names import flag

_IN_EVERY_NAME = ("protocol", "workers", "p", "period", "alpha")
_MAX_FOLDER_BYTES = 255
_MAX_SLUG = 80  # characters
_POINTS_PER_CURVE = 25  # a long run validates about this many times

LENGTH_IN_NAME = re.compile(r"(-\d+examples)?-\d+(epochs|steps|total)$")
"""Matches the end of a folder's name, which gives the `Length` of its runs."""

Choice = tuple[Any, ...]
"""One value for each name in a row's grid, in the grid's order."""

Values = tuple[tuple[str, Any], ...]
"""Pairs of a name and a value. A name is a setting, or an argument such as "optimizer_args.b2".

The value of an argument is text.
"""

TUNING_SEED = 0
"""The seed of the tuning runs. It counts in a tuned row's results only if it was asked for."""

CHOSEN_BY = {"mean": "the mean over workers", "aggregate": "of the mean replica"}
"""The validation scores by which a table can choose from a grid."""


class Length(NamedTuple):
    """The length of a run, in epochs, steps or examples, and the size of its training set."""

    epochs: int | None
    train_examples: int | None = None  # None: all
    steps: int | None = None
    total_examples: int | None = None

    @classmethod
    def of(cls, settings: Resolved | Mapping[str, Any]) -> Length:
        """Returns the length in a config, or in the settings of a record.

        Only one unit is set: `total_examples` if that is given, else `steps`, else `epochs`.
        """
        steps = settings["steps"]
        train_examples = settings["train_examples"]
        total_examples = settings["total_examples"]
        return cls(
            None if steps else settings["epochs"],
            train_examples,
            None if total_examples else steps,
            total_examples,
        )

    @property
    def amount(self) -> tuple[int, str]:
        """The number and its unit: "epoch", "step" or "example"."""
        if self.total_examples:
            return self.total_examples, "example"
        if self.steps:
            return self.steps, "step"
        return self.epochs or 0, "epoch"

    def __str__(self) -> str:
        number, unit = self.amount
        text = f"{number:,} {unit}"
        if number != 1:
            text += "s"
        if self.train_examples:
            text += f", {self.train_examples:,} training examples"
        return text


class Entry(NamedTuple):
    """An item of a list in `expand`. It has several values if it sets several settings together."""

    name: str  # as reports show it, such as "small" or "workers = 16"
    values: Values

    @property
    def settings(self) -> tuple[str, ...]:
        """The names of its values."""
        return tuple(name for name, _ in self.values)


Size = tuple[Entry, ...]
"""One entry from each list of a table's `expand`. Reports compare the methods at each size."""


def name_of(entries: Iterable[Entry]) -> str:
    """Returns the name of a size, or of a part of it."""
    return ", ".join(entry.name for entry in entries)


@dataclasses.dataclass(frozen=True)
class Published:
    """Published test scores of a row, for comparison."""

    rank0: float | None = None  # worker 0
    aggregate: float | None = None  # the mean replica
    worst: float | None = None  # the worst worker
    mean: float | None = None  # the mean over workers


@dataclasses.dataclass(frozen=True)
class Row:
    """One experiment of a table. It is run once for each seed."""

    label: str
    config: Resolved  # at full length, with seed 0
    published: Published = Published()
    own_settings: tuple[str, ...] = ()
    """The settings that the row sets itself, or that validation chose. They name its folder."""
    grid: tuple[tuple[str, Choice], ...] = ()
    """What is tuned on the validation set, named as in `Values`, each with its values."""
    configure: Callable[[Choice], Resolved] | None = dataclasses.field(default=None, compare=False)
    """Returns `config` with other values from the grid, and with the defaults that suit those."""
    origin: str = ""
    """The row's label in the table's file. All rows that `expand` makes from one row share it."""
    expanded: Values = ()
    """The values from `expand` that tell it from the other rows of its origin."""
    coupled: tuple[tuple[str, ...], ...] = ()
    """Each set of names in `expanded` whose values change together."""
    variant: str = ""
    """The names of its entries that choose a method and not a size, as in the row's `expand`."""
    sizes: tuple[Size, ...] = ()
    """Its sizes. It has several if it sets an expanded setting itself, or does not use it."""
    baseline: str | None = None
    """The label or origin of the row that it is compared with, if that is not the table's baseline."""
    eval_every: int | None = None
    """The setting as the table gives it. The default in `config` holds only for the full length."""
    once_in_names: Values = ()
    """Settings from which an earlier release may have named its folders; the migrations say which."""
    suffix: str = ""
    """Added to the folder name if an earlier row with other settings has the same name."""
    version: str = ""
    """Tells the runs of the row's present code and data from others. It is part of the folder name."""
    kept: tuple[tuple[str, Any], ...] = ()
    """The defaults of an earlier release with which its runs began, and which they keep."""
    warnings: tuple[str, ...] = ()
    """Messages about the settings of the table that do not take effect in this row."""

    @property
    def method(self) -> str:
        """The row's name without its size."""
        parts = (self.origin or self.label, self.variant)
        return ", ".join(part for part in parts if part)

    @property
    def size(self) -> Size:
        """The entries that all its `sizes` have."""
        first = self.sizes[0] if self.sizes else ()
        return tuple(entry for entry in first if all(entry in size for size in self.sizes))

    @property
    def short_label(self) -> str:
        """Its method and its size. Reports show this; the `label` has every expanded value."""
        parts = (self.method, name_of(self.size))
        return ", ".join(part for part in parts if part)

    @property
    def aliases(self) -> set[str]:
        """The names by which a user can select the row."""
        return {self.label, self.short_label, self.method, self.origin or self.label}

    def run(
        self,
        seed: int,
        epochs: int | None = None,
        train_examples: int | None = None,
        steps: int | None = None,
        total_examples: int | None = None,
        on_nan: OnNan | None = None,
    ) -> Resolved:
        """Returns the settings of one run of this row.

        An argument that is None keeps the table's value, and so does an `on_nan` that the protocol does
        not support.

        Raises:
          ValueError: an argument is out of range, or `epochs` is given for a row that counts steps.
        """
        config = self.config
        if epochs is not None and config.training.steps is not None:
            raise ValueError(f"row {self.label} is trained for a number of steps: use {flag('steps')}")
        if epochs is None:
            epochs = config.training.epochs
        if steps is None:
            total_examples = total_examples or config["total_examples"]
            steps = total_examples // config["batch_size"] if total_examples else config["steps"]
        validation_examples = config.data.validation_examples
        if train_examples is None:
            train_examples = config.data.train_examples
        elif validation_examples is not None and train_examples != config.data.train_examples:
            # Validation should not take longer than training, so it gets at most a fifth as many.
            validation_examples = min(validation_examples, max(train_examples // 5, 1))
        is_on_nan_supported = config.spec.tolerates_dropout or on_nan in ("stop", "continue")
        shortened = config.replace(
            seed=seed,
            on_nan=on_nan if on_nan and is_on_nan_supported else config.faults.on_nan,
            epochs=epochs,
            steps=steps,
            total_examples=total_examples,
            eval_every=self.eval_every,
            train_examples=train_examples,
            validation_examples=validation_examples,
            validate_every=1 if steps else max(1, epochs // _POINTS_PER_CURVE),
        )
        return resolve(shortened)

    @property
    def choices(self) -> list[Choice]:
        """All combinations in the grid; without a grid, one empty choice."""
        return list(itertools.product(*(values for _, values in self.grid)))

    def choice_of(self, settings: Mapping[str, Any]) -> Choice:
        """Returns the choice with which a run was made, spelled as in the grid."""
        choice = []
        for name, values in self.grid:
            value = value_of(settings, name)
            # An argument, which has a dotted name, may be spelled differently in the run's settings.
            if "." in name and value is not None and value not in values:
                spellings = [text for text in values if keywords.is_spelling_of(text, value)]
                if spellings:
                    value = spellings[0]
            choice.append(tuple(value) if isinstance(value, list) else value)
        return tuple(choice)

    def tuned_values(self, choice: Choice) -> dict[str, Any]:
        """Returns the values of a choice by name.

        An argument has its parsed value and its short name, as "b2" for "optimizer_args.b2". It keeps
        its full name if the short one is ambiguous, or is "learning_rate", which reports take for the
        setting.
        """
        short_names = [name.rpartition(".")[2] for name, _ in self.grid]
        values: dict[str, Any] = {}
        for (name, _), short_name, value in zip(self.grid, short_names, choice, strict=True):
            is_ambiguous = short_names.count(short_name) > 1 or short_name == "learning_rate"
            shown_name = name if is_ambiguous else short_name
            values[shown_name] = keywords.parse_value(value) if "." in name else value
        return values

    def is_meant(self, name: str | None, by: Row) -> bool:
        """Returns whether `name`, as the `baseline` or `init_from` of the row `by`, means this row.

        This row's label or short label always does. Its origin or method may stand for several rows,
        and means this one if `by` has all of this row's expanded values.
        """
        if name in (self.label, self.short_label):
            return True
        return name in (self.origin, self.method) and set(self.expanded) <= set(by.expanded)

    def at(self, choice: Choice) -> Row:
        """Returns the row with the values of a choice. Raises ValueError if they are not allowed."""
        if not (self.grid and self.configure):
            return self
        config = self.configure(choice)
        tuned_settings = (name.partition(".")[0] for name, _ in self.grid)
        return dataclasses.replace(
            self, config=config, own_settings=(*self.own_settings, *tuned_settings)
        )

    def name(self, config: Resolved) -> str:
        """Returns the folder name of a run's record, which all seeds share."""
        parts = [config.spec.name, f"W{config.training.workers}"]
        if user_objects.names_user_code(
            config.communication.protocol
        ):  # Another file may use the same name.
            parts.append(digest(config.communication.protocol))
        if config.spec.needs_schedule:
            parts.append(f"p{_value_in_name('p', config['p'])}")
        if config.options.period != 1:
            parts.append(f"tau{config.options.period}")
        if config.spec.has("alpha"):
            parts.append(f"alpha{_value_in_name('alpha', config['alpha'])}")
        for setting in sorted(set(self.own_settings) - {*_IN_EVERY_NAME, *Length._fields}):
            # The name has the table's `on_nan`, so that the flag --on-nan does not rename a run. The
            # run's record says what was done.
            value = self.config[setting] if setting == "on_nan" else config[setting]
            parts.append(setting + _value_in_name(setting, value))
        if self.suffix:
            parts.append(self.suffix)
        if self.version:
            parts.append(self.version)
        length = Length.of(config)
        if length.train_examples is not None:
            parts.append(f"{length.train_examples}examples")
        number, unit = length.amount
        parts.append(f"{number}total" if length.total_examples else f"{number}{unit}s")
        name = "-".join(parts)
        return name if len(os.fsencode(name)) <= _MAX_FOLDER_BYTES else slug(name)

    def names(self, config: Resolved) -> tuple[str, ...]:
        """Returns `name(config)`, followed by any other name that its stored runs may have."""
        if not self.once_in_names:
            return (self.name(config),)
        earlier_config = Resolved(**config.groups, **dict(self.once_in_names))
        return self.name(config), self.name(earlier_config)


@dataclasses.dataclass(frozen=True, eq=False)
class Table:
    """A table of experiments."""

    name: str  # safe as a file name
    title: str
    group: str  # the folder of its records; tables of one group share equal runs
    order: int  # its position in the report
    rows: tuple[Row, ...]
    is_from_thesis: bool = False  # its published scores are the thesis's, of worker 0
    baseline: str | None = None  # the label or origin of the row that the others are compared with
    chosen_by: str = "mean"  # a key of CHOSEN_BY
    directory: Path | None = None  # of its file
    copy: str = dataclasses.field(default="", repr=False)  # TOML that needs no other file to be read
    file: str = ""  # what follows `gossip-jax table`; empty if only a Python program can run it
    seeds: tuple[int, ...] = ()  # all that were asked for in its results folder, if that is known

    @property
    def metric(self) -> Metric:
        """The main metric of all rows."""
        return self.rows[0].config.task.metric

    @property
    def sizes(self) -> list[str]:
        """The names of its sizes; empty without `expand`."""
        return list(dict.fromkeys(name_of(size) for row in self.rows for size in row.sizes))

    @property
    def baselines(self) -> list[str]:
        """The labels or origins of all rows that others are compared with."""
        names = [self.baseline, *(row.baseline for row in self.rows)]
        return [name for name in dict.fromkeys(names) if name]

    def baseline_of(self, row: Row) -> str | None:
        """Returns the label of a row's baseline. An expanded baseline is taken at the row's values."""
        name = row.baseline or self.baseline
        for other in self.rows:
            if other.is_meant(name, by=row):
                return other.label
        return None

    def parent_of(self, row: Row) -> Row | None:
        """Returns the parent row that a row's `init_from` names; None if that is empty or has paths.

        An expanded parent is taken at the row's values.

        Raises:
          ValueError: no such row precedes it, though the table has that label.
        """
        if len(row.config["init_from"]) != 1:
            return None
        (name,), _ = split_step(row.config["init_from"])
        if not any(name in other.aliases for other in self.rows):
            return None
        for other in self.rows:
            if other.label == row.label:
                break
            if other.is_meant(name, by=row):
                return other
        raise ValueError(
            f"row {row.label} starts from {name}, so that row must stand before it, and be expanded "
            f"over the same values or named with its own"
        )

    def folders_of(self, row: Row) -> tuple[str, ...]:
        """Returns a row's `init_from` as paths, which start at the table's file."""
        return tuple(os.path.join(self.directory or "", folder) for folder in row.config["init_from"])

    def with_parents(self, rows: Iterable[Row]) -> tuple[Row, ...]:
        """Returns some rows with all their ancestors by `parent_of`, in the table's order."""
        labels = {row.label for row in rows}
        for row in reversed(self.rows):  # A parent precedes its branches, so one pass finds all.
            if row.label in labels:
                parent = self.parent_of(row)
                if parent is not None:
                    labels.add(parent.label)
        return tuple(row for row in self.rows if row.label in labels)

    def validation_scores(self, row: Row, records: Iterable[Record]) -> dict[Choice, float]:
        """Returns the last validation score of each choice that has a record.

        A run that diverged gets NaN. Any other run without a finite score gets the worst possible one.

        Raises:
          ValueError: a record lacks the score that the table is `chosen_by`.
        """
        name = f"validation_{self.metric.name}_{self.chosen_by}"
        scores: dict[Choice, float] = {}
        for record in records:
            choice = row.choice_of(record.settings)
            last_scores = record.metrics[-1].scores
            if row.grid and name not in last_scores:
                raise ValueError(
                    f"table {self.name}: the run of {row.label} with {row.tuned_values(choice)} has no "
                    f"{name} to choose by: move its record elsewhere to run it again, or give the "
                    f"table another group"
                )
            score = self.metric.or_worst(last_scores.get(name, math.nan))
            scores[choice] = math.nan if record.diverged else score
        return scores

    def select(self, labels: Iterable[str] | None) -> tuple[Row, ...]:
        """Returns the rows with these `Row.aliases`, in the table's order, or all for None.

        Raises:
          ValueError: `labels` is empty, or has a label of no row.
        """
        if labels is None:
            return self.rows
        wanted = list(labels)
        known = [row.label for row in self.rows]
        if not wanted:
            raise ValueError(f"name a row of {self.name}; its rows are {', '.join(known)}")
        for label in wanted:
            if not any(label in row.aliases for row in self.rows):
                raise ValueError(f"{self.name} has no row {label!r}; its rows are {', '.join(known)}")
        return tuple(row for row in self.rows if row.aliases.intersection(wanted))


def best_choice(metric: Metric, scores: Mapping[Choice, float]) -> Choice:
    """Returns the choice with the best of `Table.validation_scores`; in a tie, with the lowest values.

    A choice that diverged is returned only if all did.
    """
    # Numbers sort before texts, since the two cannot be compared.
    ordered = sorted(scores, key=lambda choice: [(isinstance(value, str), value) for value in choice])
    healthy = [choice for choice in ordered if not math.isnan(scores[choice])]
    return metric.best(healthy, key=lambda choice: scores[choice], default=ordered[0])


def value_of(settings: Resolved | Mapping[str, Any], name: str) -> Any:
    """Returns a setting's value, or the text of an argument such as "optimizer_args.b2", or None."""
    setting, _, argument = name.partition(".")
    return keywords.by_name(settings[setting]).get(argument) if argument else settings[setting]


def slug(text: str) -> str:
    """Returns a short name that is safe in paths and links. Different texts get different names."""
    if re.fullmatch(rf"(?!\.)[A-Za-z0-9._-]{{1,{_MAX_SLUG}}}", text):
        return text
    # The hyphen and the digest take 9 characters.
    readable = re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip(".-")[: _MAX_SLUG - 9]
    return f"{readable}-{digest(text)}" if readable else digest(text)


def digest(text: str) -> str:
    """Returns eight hexadecimal digits that identify a text."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:8]


def _value_in_name(setting: str, value: Any) -> str:
    """Returns a value as part of a folder name. Stored folders depend on this form."""
    if setting == "init_from":
        return slug(" ".join(value))
    text = value.name if isinstance(value, Path) else str(value)
    is_free_text = setting in (
        "dataset",
        "task",
        "task_args",
        "protocol_args",
        *SPANS,
        *user_objects.SETTINGS,
    )
    return slug(text) if is_free_text or "/" in text or not text.isprintable() else text
