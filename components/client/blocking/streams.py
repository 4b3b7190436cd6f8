"""The blocking form of a stream."""

from collections import deque
from contextlib import ExitStack
from typing import Self

from covey.bus.rpc.streams.reader import BaseStream, Stream, wait_for_items

from .loop_thread import LoopThread


class SyncStream[T](BaseStream[T]):
    """The blocking form of `covey.Stream`, for use by one thread. Enter it with `with`, and read it with `for`."""

    # This is no `SyncIterator`, which ends quietly when its connection closes. A stream must raise then.
    def __init__(self, loop: LoopThread, stream: Stream[T]) -> None:
        self._loop = loop
        self._stream = stream
        self._arrived: deque[T] = deque()
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._stream.item_type = self.item_type
        self._cleanup.enter_context(self._loop.entered(self._stream))
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if not self._arrived:
            self._arrived = self._loop.run(wait_for_items, self._stream)
        if not self._arrived:
            raise StopIteration
        item = self._arrived[0]
        del self._arrived[0]  # Ctrl-C could raise at the end of a call of `popleft`, and so lose the item.
        return item
