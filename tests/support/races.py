"""Changes a path between two system calls, as another process could."""

import contextlib
import itertools
import os

import pytest


@contextlib.contextmanager
def after_each_look(path, changes):
    """Calls `changes[n](path)` after the nth call that reads or makes the path. A change may fail."""
    count = itertools.count(1)

    def watched(function):
        def call(target=".", *arguments, **options):
            try:
                return function(target, *arguments, **options)
            finally:
                if str(target).rstrip("/") == str(path) and (change := changes.get(next(count))):
                    with contextlib.suppress(OSError):
                        change(path)

        return call

    with pytest.MonkeyPatch.context() as patched:
        for name in ("stat", "lstat", "scandir", "listdir", "mkdir"):
            patched.setattr(os, name, watched(getattr(os, name)))
        yield
