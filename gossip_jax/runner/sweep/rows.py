"""The rows of tables, read from the files of `experiments/tables`: experiments as data."""

import dataclasses
import itertools
import math
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from gossip_jax import checks
from gossip_jax.runner.config import KINDS, Config, OnNan, names_of, typed
from gossip_jax.runner.tasks.metric import Metric

DIRECTORY = Path(__file__).parents[3] / "experiments" / "tables"

_IN_EVERY_NAME = {"protocol", "workers", "p", "period", "alpha", "epochs", "seed", "train_examples"}

Choice = tuple[Any, ...]
"""A value for each setting of a row's grid, in its order."""


@dataclasses.dataclass(frozen=True)
class Published:
    """What was published of a row; by the thesis's author, of one run."""

    rank0: float | None = None
    aggregate: float | None = None
    worst: float | None = None  # of the workers
    mean: float | None = None  # over them


_PUBLISHED = {one.name for one in dataclasses.fields(Published)}


@dataclasses.dataclass(frozen=True)
class Row:
    """A line of a table."""

    label: str
    config: Config  # at the thesis's length, with seed 0
    published: Published
    also_set: tuple[str, ...]  # what the row sets itself, or validation chose
    grid: tuple[tuple[str, Choice], ...] = ()
    """Settings of which validation chooses, each with its values."""

    def run(
        self,
        seed: int,
        epochs: int | None = None,
        train_examples: int | None = None,
        on_nan: OnNan | None = None,
    ) -> Config:
        """The settings of one run of this row; those of the table where none are given, or where the
        protocol cannot do what `on_nan` says.
        """
        epochs = self.config.training.epochs if epochs is None else epochs
        validation_examples = self.config.data.validation_examples
        if train_examples is None:
            train_examples = self.config.data.train_examples
        elif validation_examples is not None and train_examples != self.config.data.train_examples:
            # Validation is not to take longer than such a training.
            validation_examples = min(validation_examples, max(train_examples // 5, 1))
        can_do_it = self.config.spec.may_miss_workers or on_nan in ("stop", "continue")
        return dataclasses.replace(
            self.config,
            seed=seed,
            on_nan=on_nan if on_nan and can_do_it else self.config.faults.on_nan,
            epochs=epochs,
            train_examples=train_examples,
            validation_examples=validation_examples,
            validate_every=max(1, epochs // 25),  # some 25 points for a curve
        ).checked()

    @property
    def choices(self) -> list[Choice]:
        """All that there are in its grid: a single empty one, where it has none."""
        return [*itertools.product(*(values for _, values in self.grid))]

    def choice_of(self, settings: Mapping[str, Any]) -> Choice:
        """The one that a run was made with."""
        return tuple(settings[name] for name, _ in self.grid)

    def named(self, choice: Choice) -> dict[str, Any]:
        """The settings of a choice."""
        return {name: value for (name, _), value in zip(self.grid, choice, strict=True)}

    def at(self, choice: Choice) -> "Row":
        """The row with a choice, which is then in the names of its runs."""
        chosen = self.named(choice)
        return dataclasses.replace(
            self,
            config=dataclasses.replace(self.config, **chosen),
            also_set=(*self.also_set, *chosen),
        )

    def name(self, config: Config) -> str:
        """What tells runs of a table's group apart, and is equal where only the seed differs."""
        parts = [config.communication.protocol, f"W{config.training.workers}"]
        if config.spec.draws_rounds:
            parts += [f"p{config.communication.p!r}"]
        if config.options.period != 1:
            parts += [f"tau{config.options.period}"]
        if config.spec.has("alpha"):
            parts += [f"alpha{config.options.alpha!r}"]
        # A command line may have another --on-nan, and a record says what was done.
        config = dataclasses.replace(config, on_nan=self.config.faults.on_nan)
        own = config.select(sorted({*self.also_set} - _IN_EVERY_NAME))
        # It is the name of a directory: of a file, the last part.
        parts += [f"{k}{value.name if isinstance(value, Path) else value}" for k, value in own.items()]
        if config.data.train_examples is not None:
            parts += [f"{config.data.train_examples}examples"]
        return "-".join([*parts, f"{config.training.epochs}epochs"])


@dataclasses.dataclass(frozen=True)
class Table:
    """A table of experiments."""

    name: str
    title: str
    group: str  # tables of one group share their runs
    order: int  # among the tables
    rows: tuple[Row, ...]
    is_of_thesis: bool = False
    baseline: str | None = None  # the label of the row with which the report compares the others
    chosen_by: str = "mean"  # over workers; or "aggregate": whose validation chooses from a grid

    @property
    def metric(self) -> Metric:
        """All rows are scored by this one."""
        return self.rows[0].config.task.metric

    def select(self, labels: Iterable[str] | None) -> tuple[Row, ...]:
        """The rows with these labels, in the table's order; all, for None.

        Raises:
          ValueError: there is no row of that label.
        """
        if labels is None:
            return self.rows
        wanted, known = list(labels), [row.label for row in self.rows]
        if not wanted:
            raise ValueError(f"name a row of {self.name}; its rows are {', '.join(known)}")
        for label in wanted:
            if label not in known:
                raise ValueError(f"{self.name} has no row {label!r}; its rows are {', '.join(known)}")
        return tuple(row for row in self.rows if row.label in wanted)


def names() -> list[str]:
    """Names all tables there are."""
    return sorted(path.stem for path in DIRECTORY.glob("[!.]*.toml"))


def load_all() -> list[Table]:
    """Reads all tables, in their order."""
    return sorted(map(load, names()), key=lambda table: (table.order, table.name))


def load(name: str) -> Table:
    """Reads `experiments/tables/NAME.toml`.

    Raises:
      ValueError: there is no such table, or its file is not one.
    """
    if name not in names():
        raise ValueError(f"there is no table {name!r}; there are {', '.join(names())}")
    return parse(name, _text(name))


def _text(name: str) -> str:
    try:  # some editors begin a file with a mark
        return (DIRECTORY / f"{name}.toml").read_text(encoding="utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"table {name}: not UTF-8: {error}") from error


def _content(name: str, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"table {name}: not TOML: {error}") from error


def parse(name: str, text: str) -> Table:
    """A table from the text of its file.

    Raises:
      ValueError: the text is not TOML, or not a table; it says what is wrong where.
    """
    content = _content(name, text)
    if not re.fullmatch(r"[A-Za-z0-9._-]+", name):  # the report has links to it
        raise ValueError(f"table {name}: its file's name must be of A-Z, a-z, 0-9, ., - and _")
    _allow(f"table {name}", content, set(_KEYS))
    if type(content.get("rows")) is str:
        content["rows"] = _rows_of(name, content["rows"])
    if missing := {"title", "group", "rows"} - set(content):
        raise ValueError(f"table {name}: {' and '.join(sorted(missing))} must be given")
    for key, kind in _KEYS.items():
        if type(content.get(key, kind())) is not kind:  # true is no order
            raise ValueError(f"table {name}: {key} must be {KINDS[kind]}; got {content[key]!r}")
    if not re.fullmatch(r"[a-z0-9_-]+", content["group"]):
        raise ValueError(
            f"table {name}: group names a directory, of a-z, 0-9, - and _; got {content['group']!r}"
        )
    settings, rows = content.get("settings", {}), content["rows"]
    if any(isinstance(given, dict) and _several(given) for given in (settings, *rows.values())):
        # A value with which a worker turns NaN is then one that validates badly.
        settings = {"on_nan": "continue"} | settings
    if not rows:
        raise ValueError(f"table {name}: there must be a row")
    table = Table(
        name,
        content["title"],
        content["group"],
        content.get("order", 1_000),
        tuple(_row(f"table {name}, row {label}", label, settings, row) for label, row in rows.items()),
        content.get("thesis", False),
        content.get("baseline"),
        content.get("chosen_by", "mean"),
    )
    if table.chosen_by not in CHOOSING:
        raise ValueError(
            f"table {name}: chosen_by must be {' or '.join(CHOOSING)}; got {table.chosen_by!r}"
        )
    if table.baseline is not None and table.baseline not in rows:
        raise ValueError(f"table {name}: baseline must be {' or '.join(rows)}; got {table.baseline!r}")
    metrics = {row.config.task.metric for row in table.rows}
    if len(metrics) > 1:
        labels = " and ".join(sorted(metric.label for metric in metrics))
        raise ValueError(f"table {name}: all rows must be scored by one metric; got {labels}")
    return table


_KEYS = {
    "title": str,
    "group": str,
    "order": int,
    "thesis": bool,
    "baseline": str,
    "chosen_by": str,
    "settings": dict,
    "rows": dict,
}
CHOOSING = {"mean": "the mean over workers", "aggregate": "that of the mean replica"}
"""What a table can go by where validation chooses."""


def _rows_of(name: str, other: str) -> dict[str, Any]:
    """Those that another table has, to be run with other settings, of which nothing was published."""
    rows = _content(other, _text(other)).get("rows") if other in names() else None
    if not isinstance(rows, dict):
        raise ValueError(
            f"table {name}: rows must be a table, or name one that has rows of its own; got {other!r}"
        )
    for row in rows.values():
        if isinstance(row, dict):
            row.pop("published", None)
    return rows


def _row(where: str, label: str, settings: dict[str, Any], row: dict[str, Any]) -> Row:
    if not isinstance(row, dict):
        raise ValueError(f"{where}: a row must be a table of settings; got {row!r}")
    allowed = set(Config().settings()) - {"seed", "validate_every"}  # which `Row.run` decides
    own = {key: value for key, value in row.items() if key != "published"}
    _allow(where, own, allowed)
    _allow(f"{where}, settings", settings, allowed)
    published = row.get("published", {})
    try:
        grid = _several(settings | own)
        first = {key: values[0] for key, values in grid.items() if values}
        given = {key: typed(key, value) for key, value in (settings | own | first).items()}
        for name in Config(**given).checked().unused - {*own}:  # which the table has for other rows
            given.pop(name, None)
        config = Config(**given).checked()
        config.require_effect()
        kept = tuple((key, _typed(key, grid[key])) for key in sorted(grid) if key in given)
        found = Row(label, config, Published(), tuple(own), kept)
        for choice in found.choices:
            found.at(choice).config.checked()
    except (OverflowError, ValueError) as error:
        raise ValueError(f"{where}: {error}") from error
    if not isinstance(published, dict):
        raise ValueError(
            f"{where}: published must be a table of {', '.join(sorted(_PUBLISHED))}; got {published!r}"
        )
    _allow(f"{where}, published", published, _PUBLISHED)
    for key, value in published.items():
        if config.task.metric.is_share:
            checks.in_range(where, f"published {key}", value, "[0, 1]")
        elif not (type(value) in (int, float) and math.isfinite(value)):
            raise ValueError(f"{where}: published {key} must be a finite number; got {value!r}")
    return dataclasses.replace(found, published=Published(**published))


def _several(given: dict[str, Any]) -> dict[str, list[Any]]:
    """The settings that have a list of values, of which validation is to choose."""
    tuned = {*names_of("protocol"), "p", "learning_rate", "momentum", "warmup", "clip"}
    return {key: value for key, value in given.items() if key in tuned and isinstance(value, list)}


def _typed(key: str, values: list[Any]) -> Choice:
    if len({*map(str, values)}) < len(values):
        raise ValueError(f"{key} must have different values; got {values}")
    return tuple(typed(key, value) for value in values)


def _allow(where: str, given: dict[str, Any], allowed: set[str]) -> None:
    for key in given:
        if key not in allowed:
            raise ValueError(f"{where}: there is no {key!r}; there are {', '.join(sorted(allowed))}")
