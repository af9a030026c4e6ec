"""The source files of a user's module, with a digest of their code; and which code is a user's."""

import ast
import hashlib
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NamedTuple, TypeGuard

_DEFINED_IN_PYTHON = 1 << 9  # Py_TPFLAGS_HEAPTYPE


class Sources(NamedTuple):
    """A file, and the modules that it imports from the folder `root`, directly or not."""

    root: Path
    files: tuple[Path, ...]
    digest: str
    """Of their code, without comments and layout, as TEXT-SYNTAX. Only SYNTAX is the same in all
    versions of Python. TEXT is compared with runs that stored nothing else."""

    @classmethod
    def of(cls, file: Path, root: Path) -> "Sources":
        """Reads the files without running them."""
        files, digests = [file], (hashlib.sha256(), hashlib.sha256())
        for path in files:
            try:
                with warnings.catch_warnings(action="ignore"):
                    tree = ast.parse(path.read_bytes())
                for digest, text in zip(digests, (ast.unparse(tree), syntax(tree)), strict=True):
                    digest.update(text.encode(errors="surrogatepass") + b"\0")
            except (OSError, SyntaxError, ValueError, RecursionError):  # importing it says why
                continue
            found = (one for one in dict.fromkeys(_imported(tree, path, root)) if one not in files)
            files += [one for one in found if not is_library(str(one)) and one.is_file()]
        return cls(root, (*files,), "-".join(one.hexdigest()[:16] for one in digests))

    @property
    def have_changed(self) -> bool:
        """Whether the files now hold other code."""
        return self != Sources.of(self.files[0], self.root)


def syntax(node: object) -> str:
    """Like `ast.dump`, but equal in all versions of Python: those add fields, and pad f-strings."""
    if isinstance(node, list):
        return f"[{','.join(map(syntax, node))}]"
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = dict(ast.iter_fields(node))
    if isinstance(node, ast.JoinedStr):
        fields["values"] = [one for one in node.values if getattr(one, "value", None) != ""]
    kept = (name for name in sorted(fields) if fields[name] not in (None, []) and name != "kind")
    return f"{type(node).__name__}({','.join(f'{name}={syntax(fields[name])}' for name in kept)})"


def is_library(filename: str) -> bool:
    """Returns whether a file belongs to Python, to an installed package or to this one."""
    if filename.startswith("<ipython-input"):  # a cell, in some kernels
        return False
    package = f"{Path(__file__).parents[2]}/"
    python = (f"{prefix}/lib" for prefix in (sys.prefix, sys.base_prefix))
    return filename.startswith(("<", package, *python)) or "-packages" in filename


def users_classes(kind: type) -> list[type]:
    """Returns those of a class and its bases that a user has defined."""
    bases = (base for base in kind.__mro__ if base.__flags__ & _DEFINED_IN_PYTHON)
    return [base for base in bases if is_users_module(sys.modules.get(base.__module__))]


def is_users_module(module: ModuleType | None) -> bool:
    """Returns whether a module is a user's. A notebook's has no file, and code of `exec` no module."""
    if file := getattr(module, "__file__", None):
        return file.startswith("<") or not is_library(file)
    return module is None or module.__name__ == "builtins" or module.__spec__ is None


def is_users(value: object) -> TypeGuard[FunctionType]:
    """Returns whether a value is a function of the user's, also one that was typed at a prompt."""
    if not isinstance(value, FunctionType):
        return False
    return value.__code__.co_filename.startswith("<") or not is_library(value.__code__.co_filename)


def _imported(tree: ast.AST, file: Path, root: Path) -> Iterator[Path]:
    """Yields the files that the import statements may mean."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level, module = getattr(node, "level", 0), getattr(node, "module", None) or ""
        for alias in node.names:
            path = file.parents[min(level, len(file.parents)) - 1] if level else root
            for part in filter(None, f"{module}.{alias.name}".split(".")):
                path /= part
                yield from (path.with_suffix(".py"), path / "__init__.py")
