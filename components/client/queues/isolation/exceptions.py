"""Carries an exception from an isolated attempt to the worker, with its attributes, causes and traceback.

Pickling alone is not enough. It drops causes and tracebacks, fails for a local class or an attribute such as a lock,
and calls the class with `args`, which many constructors do not accept.
"""

import pickle
from collections import deque
from contextlib import suppress
from types import TracebackType
from typing import Any

import msgspec
import tblib
from covey.config.secrets.known_secrets import scrub
from covey.errors import CoveyError

MAX_DEPTH = 10
"""How far causes, groups and dictionaries are followed. They can form cycles."""

MAX_FRAMES = 100
"""How many of a traceback's innermost frames are kept. Packing all those of a RecursionError would cause another."""


class _PackedValue(msgspec.Struct, frozen=True):
    """A value's pickle, if it has one, and the text that replaces the value if that cannot be loaded."""

    pickled: bytes
    text: str

    def load(self) -> Any:
        try:
            return pickle.loads(self.pickled)
        except Exception:
            return self.text


def pack_value(value: object, depth: int = 0) -> Any:
    """Return a form of the value that can always be pickled and loaded. A dictionary loses only the bad items."""
    if value is None or type(value) in (str, int, float, bool):
        return value
    if type(value) is dict and depth < MAX_DEPTH and all(type(key) is str for key in value):
        return {key: pack_value(item, depth + 1) for key, item in value.items()}
    try:
        pickled = pickle.dumps(value)
    except Exception:
        pickled = b""
    return _PackedValue(pickled, text_of(value))


def unpack_value(packed: Any) -> Any:
    """Reverse `pack_value`. What cannot be rebuilt becomes its text."""
    if isinstance(packed, dict):
        return {key: unpack_value(item) for key, item in packed.items()}
    return packed.load() if isinstance(packed, _PackedValue) else packed


def text_of(value: object) -> str:
    """Return a value's text without known secrets, even if its `__str__` fails."""
    try:
        return scrub(str(value))  # The handler may have registered secrets that the worker does not know.
    except Exception:
        return "(no text)"


def _pack_traceback(entry: TracebackType | None) -> dict[str, Any] | None:
    innermost: deque[TracebackType] = deque(maxlen=MAX_FRAMES)
    while entry:
        innermost.append(entry)
        entry = entry.tb_next
    return tblib.Traceback(innermost[0]).as_dict() if innermost else None


class PackedError(msgspec.Struct, frozen=True, kw_only=True):
    """An exception in a form that can always be pickled. `classes` has its class and then the bases."""

    name: str
    text: str
    whole: Any
    classes: list[Any]
    arguments: list[Any]
    attributes: dict[str, Any]
    traceback: dict[str, Any] | None
    members: list[PackedError]
    cause: PackedError | None
    context: PackedError | None

    @classmethod
    def pack(cls, error: BaseException, depth: int = 0) -> PackedError:
        """Describe an exception of this process."""

        def pack_related(other: BaseException | None) -> PackedError | None:
            return None if other is None or depth >= MAX_DEPTH else cls.pack(other, depth + 1)

        attributes = dict(vars(error))
        if isinstance(error, CoveyError):
            attributes |= {"message": text_of(error.message), "hint": text_of(error.hint or "")}
        if isinstance(error, CoveyError) and "<locals>" in type(error).__qualname__:  # The worker will use a base.
            attributes |= {"code": error.code, "class_names": error.class_names}
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        return cls(
            name=type(error).__name__,
            text=text_of(error),
            whole=pack_value(error),
            classes=[pack_value(base) for base in type(error).__mro__ if issubclass(base, BaseException)],
            arguments=[pack_value(argument) for argument in error.args],
            attributes=pack_value(attributes),
            traceback=_pack_traceback(error.__traceback__),
            members=[packed for packed in map(pack_related, members) if packed],
            cause=pack_related(error.__cause__),
            context=None if error.__suppress_context__ else pack_related(error.__context__),
        )

    def unpack(self) -> BaseException:
        """Return the exception, or the closest to it that this process can make."""
        error = self._rebuild()
        error.__context__ = self.context.unpack() if self.context else None
        if self.cause:
            error.__cause__ = self.cause.unpack()
        error.__traceback__ = tblib.Traceback.from_dict(self.traceback).as_traceback() if self.traceback else None
        return error

    def _rebuild(self) -> BaseException:
        if self.members:
            return BaseExceptionGroup(str(unpack_value(self.arguments[0])), [each.unpack() for each in self.members])
        whole = unpack_value(self.whole)
        if isinstance(whole, BaseException) and self._has_same_text(whole):
            return whole
        for packed_class in self.classes:
            with suppress(Exception):  # The class is missing here, or cannot be instantiated in this way.
                return self._instantiate(unpack_value(packed_class))
        return RuntimeError(f"{self.name}: {self.text}")

    def _instantiate(self, cls: type[BaseException]) -> BaseException:
        """Make the exception without calling its constructor, from its class or one of the bases."""
        error = self._fill(cls.__new__(cls))
        is_faithful = cls.__name__ == self.name and self._has_same_text(error)
        if is_faithful or isinstance(error, CoveyError):  # A subclass of CoveyError would register itself for good.
            return error
        text = self.text
        stand_in: type[BaseException] = type(self.name, (cls,), {"__str__": lambda _: text, "__module__": "builtins"})
        return self._fill(stand_in.__new__(stand_in))

    def _fill(self, error: BaseException) -> BaseException:
        error.args = tuple(map(unpack_value, self.arguments))
        vars(error).update(unpack_value(self.attributes))
        return error

    def _has_same_text(self, error: BaseException) -> bool:
        return text_of(error) == scrub(self.text)
