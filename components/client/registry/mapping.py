"""`bus.registry.mirror`: a read-only mapping that follows the keys under a prefix."""

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Self

from covey.bus.rpc.client import Client
from covey.errors import UsageError

from .follower import Follower


class MirroredValues[T](Mapping[str, T]):
    """What the mappings of both clients share. Each read uses one dictionary, which nothing changes."""

    _follower: Follower[T] | None = None

    def __init__(self, prefix: str, value_type: type[T], timeout: float) -> None:
        if not isinstance(prefix, str):
            raise UsageError(f"a mirror's prefix must be a string, not {prefix!r}", "open one mirror for each prefix")
        if not prefix.endswith("/"):
            example = prefix.rstrip("/*") + "/"
            raise UsageError(f"a mirror's prefix must end with a slash, unlike {prefix!r}", f"pass {example!r}")
        if not (callable(value_type) or type(value_type).__module__ == "typing"):
            raise UsageError(f"{value_type!r} is not a type", "pass the type of the values, such as `bool`")
        self._prefix = prefix
        self._value_type = value_type
        self._timeout = timeout

    def __del__(self) -> None:
        self._stop()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._prefix!r}>"

    @property
    def is_current(self) -> bool:
        """Whether the mapping follows the registry. It is false during an outage, and outside the `with` block."""
        return self._follower is not None and self._find_follower().is_current

    def __getitem__(self, name: str) -> T:
        return self._find_follower().values[name]

    def __contains__(self, name: object) -> bool:
        return name in self._find_follower().values

    def __iter__(self) -> Iterator[str]:
        return iter(self._find_follower().values)

    def __len__(self) -> int:
        return len(self._find_follower().values)

    def keys(self) -> KeysView[str]:
        """Return the names as they are now."""
        return self._find_follower().values.keys()

    def values(self) -> ValuesView[T]:
        """Return the values as they are now."""
        return self._find_follower().values.values()

    def items(self) -> ItemsView[str, T]:
        """Return the names and values as they are now, all of one revision."""
        return self._find_follower().values.items()

    def _find_follower(self) -> Follower[T]:
        if self._follower is None:  # An empty mapping would silently give each flag its default.
            raise UsageError(f"the mirror of '{self._prefix}' is not loaded", "enter it with `with` or `async with`")
        return self._follower

    def _make_follower(self) -> Follower[T]:
        if self._follower is not None and not self._follower.is_stopped:
            raise UsageError(f"the mirror of '{self._prefix}' is already open", "enter it once, and share it")
        return Follower(self._prefix, self._value_type, {})

    def _stop(self) -> None:
        if self._follower is not None:
            self._follower.stop()


class RegistryMapping[T](MirroredValues[T]):
    """A read-only mapping of the values under a prefix, created by `bus.registry.mirror`.

    Any thread may read it. An iteration sees the keys as they were when it began. After its `with` block, the mapping
    keeps its last values. One that is dropped stops following.
    """

    def __init__(self, bus: Client, prefix: str, value_type: type[T], timeout: float) -> None:
        super().__init__(prefix, value_type, timeout)
        self._bus = bus

    async def __aenter__(self) -> Self:
        follower = self._make_follower()
        await follower.start(self._bus, self._timeout)
        self._follower = follower
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stop()
        await self._find_follower().wait_stopped()
