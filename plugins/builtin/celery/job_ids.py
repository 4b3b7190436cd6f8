"""The ids of tasks' jobs. The queue ignores a second job with the same id, which lets a chord send its body once."""

import hashlib
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

_occasion: ContextVar[str | None] = ContextVar("occasion", default=None)


@contextmanager
def sending_once(occasion: str) -> Iterator[None]:
    """Make the tasks that this context sends run once, however many processes send them for the same occasion."""
    with _occasion.set(occasion):
        yield


def make_job_id(headers: Mapping[str, object]) -> str:
    """Return `NAME:TASK_ID:DIGITS` in at most 128 characters. The digits are random except in `sending_once`."""
    occasion = _occasion.get()
    if occasion is None or "id" not in headers:
        digits = os.urandom(12).hex()
    else:
        digits = hashlib.sha256(f"{occasion} {headers['id']} {headers.get('group_index')}".encode()).hexdigest()[:24]
    parts = str(headers.get("task", "message"))[-66:], str(headers.get("id", ""))[:36], digits
    return re.sub(r"[^!-~]", "_", ":".join(filter(None, parts)))
