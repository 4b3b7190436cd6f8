"""Registry processes that are forked from one parent must generate different request ids.

Otherwise a write after a restart would get an earlier write's result, and never be applied.
"""

import subprocess
import sys

import pytest
from covey.components.registry.runtime.remote_call import RequestIds

# The test's own process has threads, so it cannot fork safely.
FORKING_PROGRAM = """
import os
from covey.components.registry.runtime.remote_call import RequestIds

for _ in range(2):
    if os.fork() == 0:
        break
    os.wait()
print(RequestIds().generate())
"""


@pytest.mark.slow
def test_a_forked_process_draws_its_own_prefix() -> None:
    generated = subprocess.check_output([sys.executable, "-c", FORKING_PROGRAM]).split()
    assert len(set(generated)) == 3


def test_each_write_gets_a_distinct_id() -> None:
    ids = RequestIds()
    assert len({ids.generate() for _ in range(1000)}) == 1000
