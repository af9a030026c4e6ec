"""Tables from the text of a file."""

from gossip_jax.runner.sweep.table_file import Source


def parse_table(name, text, directory=None):
    """Returns the table of a file `name`.toml in `directory`, given its text."""
    return Source(name, text, directory).table()
