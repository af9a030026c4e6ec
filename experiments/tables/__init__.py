"""This project's tables of experiments: the TOML files in this folder, by name.

Those of the thesis are links to the files that the package installs.
"""

from pathlib import Path

from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.table import Table

DIRECTORY = Path(__file__).parent


def names() -> list[str]:
    """Returns the names of all tables."""
    return sorted(path.stem for path in DIRECTORY.glob("[!.]*.toml"))


def find(name: str) -> Path:
    """Returns the file of a named table, or `name` itself if `gossip-jax table` can read that.

    Raises:
      ValueError: it is neither.
    """
    if name in names():
        return DIRECTORY / f"{name}.toml"
    if not table_file.locate(Path(name)).is_file():
        raise ValueError(f"there is no table {name!r}; there are {', '.join(names())}")
    return Path(name)


def load(name: str) -> Table:
    """Reads a table, or raises ValueError."""
    return table_file.read(find(name))


def load_all() -> list[Table]:
    """Reads all tables, sorted by their `order`."""
    return sorted(map(load, names()), key=lambda table: (table.order, table.name))
