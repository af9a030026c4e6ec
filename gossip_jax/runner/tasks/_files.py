"""The package under which a user's FILE.py is loaded, so that a pool's processes can import it too.

The name of such a module holds the path of its file, in hexadecimal. Only a process that unpickles a
function of such a module imports this package, which then installs the finder for those names.
"""

import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec

__path__: list[str] = []


class _Finder:
    """Finds a module of this package at the path that its name encodes."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, hex_path = name.rpartition(".")
        if package != __name__:
            return None
        return importlib.util.spec_from_file_location(name, os.fsdecode(bytes.fromhex(hex_path)))


sys.meta_path.append(_Finder)
