"""The package stays below a ceiling on its lines of code.

Docstrings, comments, imports and blank lines do not count, so explaining code costs nothing.
"""

import ast
import io
import tokenize

from tests.support.commands import ROOT

CEILING = 39_700

SAMPLE = '''"""A docstring
of two lines."""
from os import (
    path,
)

# A comment.
TEXT = """
# no comment

"""
"""An attribute's docstring."""

def total(
    # Another comment.
    numbers,  # A third.
):
    import math

    return math.fsum(numbers)
'''


def is_free(node: ast.AST) -> bool:
    """Returns whether a node is an import, a docstring or a `...` that stands for a body."""
    match node:
        case ast.Import() | ast.ImportFrom() | ast.Expr(value=ast.Constant()):
            return True
    return False


def lines_of_code(source: str) -> int:
    """Counts the lines that hold a token other than a comment, and no part of a free statement."""
    written, free = set[int](), set[int]()
    for kind, text, (first, _), (last, _), _ in tokenize.generate_tokens(io.StringIO(source).readline):
        if kind != tokenize.COMMENT and text.strip():
            written.update(range(first, last + 1))
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.stmt) and is_free(node):
            free.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    return len(written - free)


def test_only_code_is_counted() -> None:
    assert lines_of_code(SAMPLE) == 8  # four of TEXT, three of the signature, and the return


def test_the_package_stays_below_its_ceiling() -> None:
    files = (ROOT / "gossip_jax").rglob("*.py")
    total = sum(lines_of_code(file.read_text(encoding="utf-8")) for file in files)
    assert total <= CEILING, (
        f"gossip_jax has {total:,} lines of code, which is {total - CEILING:,} above its ceiling. "
        "Delete as many: look for dead code, for logic that is written twice, and for code that a "
        "library can replace. Do not shorten docstrings or comments, which do not count, and do not "
        "pack more into a line. Raise CEILING only in a commit of its own that gives the reason."
    )
