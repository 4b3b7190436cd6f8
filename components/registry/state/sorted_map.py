"""A map with ordered iteration and cheap copies, in which no operation handles all entries at once. Pure: no I/O.

Entries live in small dicts that each cover a range of keys. One large dict would pause for every resize. Copies share
these blocks until one side changes them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

BLOCK_SIZE = 256
"""The number of entries in each half of a block that was split. A block holds at most twice as many."""


class SortedMap[V]:
    """Maps strings to values other than None."""

    def __init__(self) -> None:
        # A block holds the keys from its lower bound up to the next block's. Only the first block may be empty.
        self._lower_bounds = [""]
        self._blocks: list[dict[str, V]] = [{}]
        self._is_shared = [False]
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def __contains__(self, key: str) -> bool:
        return self.get(key) is not None

    def get(self, key: str) -> V | None:
        """Return a key's value."""
        return self._blocks[bisect_right(self._lower_bounds, key) - 1].get(key)

    def put(self, key: str, value: V) -> None:
        """Set a key's value."""
        position = bisect_right(self._lower_bounds, key) - 1
        block = self._unshare(position) if self._is_shared[position] else self._blocks[position]
        self._length += key not in block
        block[key] = value
        if len(block) > 2 * BLOCK_SIZE:
            self._split(position)

    def pop(self, key: str) -> V | None:
        """Remove a key and return its value, if it exists."""
        position = bisect_right(self._lower_bounds, key) - 1
        if key not in self._blocks[position]:
            return None
        block = self._unshare(position) if self._is_shared[position] else self._blocks[position]
        value = block.pop(key)
        self._length -= 1
        if position and not block:
            del self._lower_bounds[position], self._blocks[position], self._is_shared[position]
        return value

    def _unshare(self, position: int) -> dict[str, V]:
        block = self._blocks[position] = self._blocks[position].copy()
        self._is_shared[position] = False
        return block

    def _split(self, position: int) -> None:
        block = self._blocks[position]
        keys = sorted(block)
        halves = keys[:BLOCK_SIZE], keys[BLOCK_SIZE:]
        self._blocks[position : position + 1] = [{key: block[key] for key in half} for half in halves]
        self._lower_bounds.insert(position + 1, keys[BLOCK_SIZE])
        self._is_shared.insert(position + 1, False)

    def items(self, start: str = "") -> Iterator[tuple[str, V]]:
        """Yield the entries from key `start` on, in order. The map must not change meanwhile."""
        for position in range(bisect_right(self._lower_bounds, start) - 1, len(self._blocks)):
            block = self._blocks[position]
            keys = sorted(block)
            for key in keys[bisect_left(keys, start) :]:
                yield key, block[key]

    def copy(self) -> SortedMap[V]:
        """Return an independent map with the same entries. This copies only a reference for each block."""
        other: SortedMap[V] = SortedMap()
        self._is_shared = [True] * len(self._blocks)
        other._lower_bounds, other._blocks = self._lower_bounds.copy(), self._blocks.copy()
        other._is_shared, other._length = self._is_shared.copy(), self._length
        return other

    def drain(self) -> Iterator[tuple[str, V]]:
        """Yield all entries in order and empty the map, so that their memory is released a block at a time."""
        blocks = self._blocks[::-1]
        self._lower_bounds, self._blocks, self._is_shared, self._length = [""], [{}], [False], 0
        while blocks:
            block = blocks.pop()
            for key in sorted(block):
                yield key, block[key]
