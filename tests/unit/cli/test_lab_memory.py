"""A lab that does not fit in the available memory is refused."""

import pytest
from covey.cli.lab.memory import check_memory
from covey.errors import Refused


def test_one_node_fits_and_a_million_do_not() -> None:
    check_memory(1, "process")
    with pytest.raises(Refused, match="1000000 nodes with isolation inline need"):
        check_memory(1_000_000, "inline")
