"""A sorted set of keys, stored in blocks so that an insert shifts at most `2 * BLOCK_SIZE` items. Pure: no I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

BLOCK_SIZE = 512


class SortedKeys:
    """A sorted set of strings. Blocks are sorted, non-empty and disjoint."""

    def __init__(self, keys: Iterable[str] = ()) -> None:
        ordered = sorted(keys)
        self._blocks = [ordered[position : position + BLOCK_SIZE] for position in range(0, len(ordered), BLOCK_SIZE)]
        self._first_keys = [block[0] for block in self._blocks]

    def __iter__(self) -> Iterator[str]:
        for block in self._blocks:
            yield from block

    def add(self, key: str) -> None:
        """Add a key, which must be absent."""
        if not self._blocks:
            self._blocks, self._first_keys = [[key]], [key]
            return
        position = max(bisect_right(self._first_keys, key) - 1, 0)
        block = self._blocks[position]
        insort(block, key)
        self._first_keys[position] = block[0]
        if len(block) > 2 * BLOCK_SIZE:
            self._blocks[position : position + 1] = [block[:BLOCK_SIZE], block[BLOCK_SIZE:]]
            self._first_keys.insert(position + 1, block[BLOCK_SIZE])

    def remove(self, key: str) -> None:
        """Remove a key, which must be present."""
        position = bisect_right(self._first_keys, key) - 1
        block = self._blocks[position]
        del block[bisect_left(block, key)]
        if block:
            self._first_keys[position] = block[0]
        else:
            del self._blocks[position], self._first_keys[position]

    def iterate_from(self, start: str) -> Iterator[str]:
        """Yield the keys from `start` on, in order."""
        position = max(bisect_right(self._first_keys, start) - 1, 0)
        for block in self._blocks[position : position + 1]:
            yield from block[bisect_left(block, start) :]
        for block in self._blocks[position + 1 :]:
            yield from block
