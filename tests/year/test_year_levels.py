"""The year's test tells leaks from caches, bursts and saw-teeth."""

from collections.abc import Callable

import pytest

from year.levels import is_level

SHAPES: dict[str, Callable[[int], int]] = {
    "constant": lambda index: 100,
    "cache": lambda index: 100 * min(index, 45),
    "burst": lambda index: 1000 if index == 71 else 0,
    "saw-tooth": lambda index: 100 * index % 643,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_bounded_shape_is_level_until_a_leak_is_added(shape: str) -> None:
    values = [SHAPES[shape](index) for index in range(72)]
    assert is_level(values, 0)
    assert not is_level([value + 20 * index for index, value in enumerate(values)], 10)


def test_one_key_in_every_third_sample_is_a_leak() -> None:
    assert not is_level([index // 3 for index in range(72)], 0)
