"""Registry processes that are forked from one parent must generate different request ids.

Otherwise a write after a restart would get an earlier write's result, and never be applied.
"""

from __future__ import annotations

import os

from covey.components.registry.runtime.remote_call import RequestIds


def ids_of_a_child() -> bytes:
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writing, RequestIds().generate().encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        generated = pipe.read()
    os.waitpid(child, 0)
    return generated


def test_a_forked_process_draws_its_own_prefix() -> None:
    generated = [ids_of_a_child(), ids_of_a_child(), RequestIds().generate().encode()]
    assert all(generated) and len(set(generated)) == 3


def test_each_write_gets_a_distinct_id() -> None:
    ids = RequestIds()
    assert len({ids.generate() for _ in range(1000)}) == 1000
