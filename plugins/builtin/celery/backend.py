"""Celery's result backend, which keeps results in the registry."""

import base64
import logging
import math
import time
from collections import UserList
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import quote

import covey
from celery import current_task, maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ChordError, Reject
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import GroupResult, ResultSet, allow_join_result
from kombu.exceptions import EncodeError, OperationalError

from .chords import ChordCounter
from .job_ids import sending_once
from .ledgers import ledgers
from .outages import grace, repeat, wait_in_task
from .store import get_store, guard
from .waiting import following, split_keys
from .workflows import noting_outage, wrap_get

log = logging.getLogger(__name__)

Meta = dict[str, Any]
"""Celery's record of a task's state and result."""

MAX_RESULT_BYTES = 1_000_000
"""Leaves room for the rest of a registry value and of an application's request, which may each have 1 MiB."""
OUTAGE_SECONDS = 60.0
"""How long a write is retried outside a task. `result_backend_always_retry` then takes over."""
IDLE_SECONDS = 1.0
"""The time between a waiting caller's calls of `on_interval`, as on Redis."""


class CeleryBackend(KeyValueStoreBackend):  # type: ignore[misc]
    """The backend of the URLs `covey://NAME/PATH`."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self.url: str = self.url or "covey://"
        self._store = get_store(self.url)
        self._failure_expires = self.prepare_expires(self.app.conf.get("result_failure_expires"))
        self._chord_lifetime = self.prepare_expires(self.app.conf.get("result_chord_expires"))
        wrap_get(self.app.AsyncResult)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return _is_outage(exc)

    def _retry[T](self, operation: Callable[[], T]) -> T:
        """Repeat an idempotent operation while the node restarts or the registry elects a primary."""
        has_warned = False

        def should_retry(error: Exception) -> bool:
            nonlocal has_warned
            if _is_outage(error) and not has_warned:
                # NoDaemon names the directory itself, and leaves no connection to ask.
                node = self.url if isinstance(error, covey.NoDaemon) else self._store.bus.state_directory
                log.warning("cannot write to %s, retrying for %g s: %s", node, OUTAGE_SECONDS, error)
                has_warned = True
            return _is_outage(error)

        return repeat(operation, OUTAGE_SECONDS, should_retry)

    # --- storing ---

    def get(self, key: bytes) -> bytes | None:
        with noting_outage():
            entry = wait_in_task(partial(self._store.read, self._registry_key(key)))
        return _unpack(entry.value) if entry else None

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        self._retry(lambda: self._store.write({self._registry_key(key): self._pack(value)}, self.expires))

    def delete(self, key: bytes) -> None:
        self._retry(lambda: self._store.bus.registry.delete(self._registry_key(key)))

    def mark_as_failure(
        self, task_id: str, exc: Exception, traceback: Any = None, request: Any = None, *more: Any, **options: Any
    ) -> None:
        """Record a failure, unless the worker reports it for a task that may only have waited for an outage.

        The worker does so before it kills a task at its hard time limit, and acknowledges the task whatever happens.
        So the task either gets the time to finish, or runs again.
        """
        properties = {} if current_task else getattr(request, "properties", None) or {}
        if properties:
            if self._read_state(task_id) is None:
                _run_again_if_interrupted(task_id, properties, is_outage=True)
                if not request.ignore_result:  # Otherwise nothing would show whether it has finished.
                    self._retry(partial(self.get, self.get_key_for_task(task_id)))
                    grace.start()
            grace.wait()
            # Celery sends a task's next step before it stores the success, but counts a part of a chord afterwards.
            if self._read_state(task_id) == states.SUCCESS and not request.chord:
                return
            _run_again_if_interrupted(task_id, properties, is_outage=False)
        try:
            super().mark_as_failure(task_id, exc, traceback, request, *more, **options)
        except Exception as error:
            _run_again_if_interrupted(task_id, properties, is_outage=_is_outage(error))
            raise

    def _read_state(self, task_id: str) -> str | None:
        """Return a task's state, or None in an outage."""
        with _ignoring_outage():
            entry = self._store.read(self._registry_key(self.get_key_for_task(task_id)))
            return str(entry.value.get("state") if entry else states.PENDING)
        return None

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        try:
            meta = self._get_result_meta(result, state, traceback, request)
            if state == states.RETRY and not current_task:  # A cold shutdown cancels the task, and must not wait.
                with _ignoring_outage():
                    self._write_meta(task_id, meta)
                return result
            self._retry(lambda: self._write_meta(task_id, meta))
        except covey.TooLarge as refusal:
            if state not in states.EXCEPTION_STATES:
                raise _explain(refusal) from None  # Celery fails a task whose result raises an EncodeError.
            meta = self._get_result_meta(self.prepare_exception(_explain(refusal, result)), state, None, None)
            self._retry(lambda: self._write_meta(task_id, meta))
        return result

    def _write_meta(self, task_id: str, meta: Meta) -> None:
        """Store a task's state, unless it has succeeded: a second delivery must not replace its result."""
        key = self._registry_key(self.get_key_for_task(task_id))
        state = _to_stored_state(meta["status"])
        payload = self._pack(self.encode({**meta, "task_id": str(task_id)}))
        value = {"state": state, **payload}
        lifetime = self._failure_expires if meta["status"] == states.FAILURE else self.expires
        entry = None  # Most tasks write only once, so the first attempt saves the read.
        while not self._store.write({key: value}, lifetime, [guard(key, entry)]):
            entry = self._store.read(key)
            if entry and entry.value.get("state") == states.SUCCESS:
                return

    def _pack(self, payload: str | bytes) -> dict[str, str]:
        """Return a serializer's output as a registry value. Raises TooLarge, or QuotaExceeded."""
        is_text = isinstance(payload, str)
        text = payload if isinstance(payload, str) else base64.b64encode(payload).decode()
        size = len(text.encode())
        if size > MAX_RESULT_BYTES:
            raise covey.TooLarge(f"it takes {size:,} bytes, and the limit is {MAX_RESULT_BYTES:,}")
        self._store.require_room(size)
        return {"text" if is_text else "base64": text}

    # --- waiting ---

    def wait_for_pending(
        self, result: Any, timeout: float | None = None, on_message: Any = None, **options: Any
    ) -> Any:
        if on_message:  # The base class refuses this callback, but returns at once when the result exists.
            self.wait_for(result.id, timeout, on_interval=options.get("on_interval"), on_message=on_message)
        return super().wait_for_pending(result, timeout, **options)

    def wait_for(self, task_id: str, timeout: float | None = None, **options: Any) -> Meta:
        [(_, meta)] = self.get_many([task_id], timeout, **options)
        if meta["status"] in states.PROPAGATE_STATES and (on_interval := options.get("on_interval")):
            on_interval()  # If an earlier task has caused the failure, this raises that task's own error.
        return meta

    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        """Unlike the base class, keep the tasks' order, so that those which finish first are watched first."""
        self._ensure_not_eager()
        yield from ((each.id, each.results) for each in result.results if isinstance(each, ResultSet))
        yield from self.get_many([each.id for each in result.results if not isinstance(each, ResultSet)], **options)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the tasks' results as they become ready. With `max_iterations`, yield only those that are."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        pending = {self._registry_key(self.get_key_for_task(task_id)): task_id for task_id in task_ids}
        revisions: dict[str, int] = {}

        def receive(key: str, value: Any, revision: int) -> Iterator[tuple[str, Meta]]:
            if revisions.get(key) != revision:  # A watch begins with the values that have already been read.
                revisions[key] = revision
                if on_message:
                    on_message(self.decode_result(_unpack(value)))
                if _is_ready(value):
                    yield pending.pop(key), self.decode_result(_unpack(value))

        bus = self._store.bus
        with _ignoring_outage():
            for keys in split_keys(list(pending)):
                read = partial(bus.registry.ls, keys, timeout=min(max(deadline - time.monotonic(), 1), 10))
                for entry in wait_in_task(read):
                    yield from receive(entry.key, entry.value, entry.mod_revision)
        if not pending or max_iterations:
            return
        with following(bus, list(pending), _is_ready) as next_change:
            while pending:
                seconds_left = deadline - time.monotonic()
                if seconds_left <= 0:
                    raise ResultTimeout("The operation timed out.")
                if change := next_change(min(seconds_left, IDLE_SECONDS)):
                    yield from receive(change.key, change.value, change.revision)
                if on_interval and pending:
                    with _ignoring_outage():  # For a chain, this reads the states of the earlier tasks.
                        on_interval()

    # --- chords ---

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        """Save a header that has groups in it, because its parts are counted without that structure."""
        chord_id, results = header_result_args
        is_lazy = isinstance(results, UserList)  # Iterating would exhaust the header's generator too early.
        if not is_lazy and any(isinstance(result, GroupResult) for result in results):
            self._retry(self._counter(chord_id).mark_nested)
            self.save_group(chord_id, self.app.GroupResult(chord_id, results))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._retry(lambda: self._counter(group_id).set_size(chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._retry(lambda: self._counter(chord_id).add_part(result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Count a part. After the last one, start the body or fail it.

        The chord is deleted last. So if this worker is killed, the part's next delivery completes the job.
        """
        if not request.group or not request.id:
            return
        counter = self._counter(request.group)
        result = self.encode_result(result, state)
        try:
            value = self._retry(lambda: self._pack(self.encode([request.id, state, result])))
        except covey.TooLarge as refusal:
            error = self.prepare_exception(_explain(refusal, result if state in states.EXCEPTION_STATES else None))
            value = self._retry(partial(self._pack, self.encode([request.id, states.FAILURE, error])))
        is_complete = self._retry(lambda: counter.finish_part(request.id, request.group_index, value))
        if is_complete and (outcome := self._retry(counter.read_parts)):
            revision, parts = outcome
            with sending_once(f"{request.group} {revision}"):
                self._start_body(maybe_signature(request.chord, app=self.app), request.group, parts)
            self._retry(counter.delete)

    def _counter(self, chord_id: str) -> ChordCounter:
        return ChordCounter(self._store, str(chord_id), self._chord_lifetime)

    def _start_body(self, body: Any, chord_id: str, parts: list[Any] | None) -> None:
        try:
            results = self._retry(lambda: self._join_header(chord_id, parts))
        except Exception as error:
            log.exception("Chord %r raised: %r", chord_id, error)
            is_explained = isinstance(error, ChordError)
            self.chord_error_from_stack(body, error if is_explained else ChordError(f"Join error: {error!r}"))
            return
        try:
            self._retry(lambda: body.delay(results))
        except Exception as error:
            log.exception("Chord callback for %r raised: %r", chord_id, error)
            self.chord_error_from_stack(body, ChordError(f"Callback error: {error!r}"))

    def _join_header(self, chord_id: str, parts: list[Any] | None) -> Any:
        """Return the argument of a chord's body, or raise what has made the header fail."""
        if header := self.restore_group(chord_id):
            with allow_join_result():
                return header.join_native(timeout=self.app.conf.result_chord_join_timeout)
        if parts is None:
            raise ChordError("The results of the first parts have expired: raise result_expires")
        results = []
        for part in parts:
            task_id, state, result = self.decode(_unpack(part))
            if state in states.PROPAGATE_STATES:
                error = self.exception_to_python(result)
                raise ChordError(f"Dependency {task_id} raised {error!r}") from error
            results.append(result)
        return results

    def _registry_key(self, key: bytes) -> str:
        """Return the registry's key for one of Celery's. Its ending keeps it from being a prefix of another key."""
        return f"{self._store.prefix}results/{quote(key, safe='')}/value"


def _unpack(value: dict[str, str]) -> bytes:
    return value["text"].encode() if "text" in value else base64.b64decode(value["base64"])


def _to_stored_state(state: Any) -> Any:
    """Return a state in a form that the registry can hold. A task can give its own states any name."""
    return state.encode(errors="backslashreplace").decode() if isinstance(state, str) else state


def _is_ready(value: dict[str, str]) -> bool:
    return value.get("state") in states.READY_STATES


def _run_again_if_interrupted(task_id: str, properties: dict[str, Any], *, is_outage: bool) -> None:
    """Raise Reject if the task's job returns to the queue. That keeps Celery from calling the task's hooks."""
    if ledgers.return_interrupted_job(properties, is_outage=is_outage):
        raise Reject(f"the task {task_id} has met an outage, and runs again", requeue=True)


def _explain(refusal: covey.CoveyError, task_error: object = None) -> Exception:
    """Return the error that takes the place of a result, or of a task's error, that cannot be stored."""
    original = "" if task_error is None else f". The task's error was {task_error!r:.200}"
    error: Exception = EncodeError(f"covey cannot store the result: {refusal.message}{original}")
    return error


def _is_outage(error: BaseException) -> bool:
    """Return whether an error can pass."""
    if isinstance(error, covey.QuotaExceeded | OperationalError):
        return True
    return isinstance(error, covey.CoveyError) and error.is_transient


@contextmanager
def _ignoring_outage() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not _is_outage(error):
            raise
