"""A table of limited size, since a tap may run for days."""

from collections import OrderedDict


class Recent[Key, Value](OrderedDict[Key, Value]):
    """A dictionary that forgets the value that was stored longest ago, once it has more than `limit`."""

    def __init__(self, limit: int = 10_000) -> None:
        super().__init__()
        self._limit = limit

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._limit:
            self.popitem(last=False)
