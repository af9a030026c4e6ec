"""Importing this makes JAX reuse its MLIR contexts, as it does by itself from version 0.12 on.

A new one for each program takes a tenth of the time of a test. A context keeps the constants of its
programs, so it is replaced now and then.
"""

import functools
import itertools
import threading

import jax
from jax._src.interpreters import mlir

if jax.__version_info__ < (0, 12):
    _context = functools.lru_cache(4)(lambda thread, batch, make=mlir.make_ir_context: make())
    _lowerings = itertools.count()
    mlir.make_ir_context = lambda: _context(threading.get_ident(), next(_lowerings) // 50)
