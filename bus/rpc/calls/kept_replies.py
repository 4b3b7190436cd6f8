"""Keeps the bytes of a reply whose result will become pydantic models, because only they say which fields are unset."""

from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Any

from covey.bus.values import models, unset_fields
from covey.bus.values.pydantic_types import has_models


class KeptReply:
    """A context that keeps the last reply with marked keys to the calls that are made within it."""

    def __init__(self) -> None:
        self._result: object = None
        self._item: unset_fields.Encoded = b""

    def __enter__(self) -> KeptReply:
        self._token = current_keeper.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        current_keeper.reset(self._token)

    def offer(self, result: object, item: unset_fields.Encoded) -> None:
        """Keep a reply if it may have marks."""
        if unset_fields.may_have_marks(item):
            self._result = result
            self._item = item

    def restore(self, value: object, result: object) -> None:
        """Restore the unset fields in `value`, which was converted from `result`. Middleware can make other calls."""
        if result is self._result:
            unset_fields.restore(value, self._item)


current_keeper: ContextVar[KeptReply | None] = ContextVar("current_keeper", default=None)


async def convert_result[T](call: Awaitable[Any], annotation: type[T], subject: str) -> T:
    """Await a call that has not started yet, and validate its result as `models.convert` does."""
    if not has_models(annotation):
        return models.convert(await call, annotation, subject)
    with KeptReply() as reply:
        result = await call
    value = models.convert(result, annotation, subject)
    reply.restore(value, result)
    return value
