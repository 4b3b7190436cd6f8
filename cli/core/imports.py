"""Keeps the garbage collector away from imported modules, which live until the process exits anyway."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def permanent_imports() -> Iterator[None]:
    """Pause the collector while the block imports modules, and exclude all objects so far from later collections.

    The collector would otherwise search them several times during the imports and again at exit, without finding much.
    """
    # A plugin may rely on the collection at exit, for example to close a file.
    if "covey.plugins.manager" in sys.modules or not gc.isenabled():
        yield
        return
    count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > count:
            gc.freeze()
        gc.enable()
