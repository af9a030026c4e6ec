"""Tables from the text of a file."""

from gossip_jax.runner.sweep.table_file import TableFile


def parse_table(name, text, directory=None):
    """Returns the table of a file `name`.toml in `directory`, given its text."""
    return TableFile(name, text, directory).table()
