"""The package under which a user's FILE.py is loaded, so that a pool's processes can import it too.

A module's name holds the path of its file. Only a process that unpickles a function of such a module
imports this one, which then installs the finder for those names.
"""

import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec

__path__: list[str] = []


class _Finder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, file = name.rpartition(".")
        if package != __name__:
            return None
        return importlib.util.spec_from_file_location(name, os.fsdecode(bytes.fromhex(file)))


sys.meta_path.append(_Finder)
