"""The URL `covey://NAME/PATH`, and the names that an application uses. Both parts of the URL are optional."""

import hashlib
import re
from typing import NamedTuple
from urllib.parse import unquote

import covey


def parse_url(url: str | None) -> tuple[Namespace, str]:
    """Return the namespace of a URL, and its state directory or ""."""
    name, slash, path = (url or "").partition("://")[2].partition("/")
    if not re.fullmatch(r"[A-Za-z0-9_-]{0,40}", name):
        hint = "write covey://NAME or covey://NAME/PATH, with up to 40 letters, digits, '_' and '-'; it is not a host"
        raise covey.UsageError(f"{url!r} has an invalid namespace", hint)
    return Namespace(name), unquote(slash + path).rstrip("/")


def to_covey_name(name: str) -> str:
    """Return a name that a queue can have. One that had to change gets a digest, which keeps it apart from others."""
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", name):
        return name
    readable = re.sub(r"[^A-Za-z0-9_.-]", "_", name)[:80]
    return f"{readable}-{hashlib.sha256(name.encode()).hexdigest()[:12]}".lstrip("_.-")


class Namespace(NamedTuple):
    """Keeps an application's keys, queues and topics apart from those of others. The `name` may be empty."""

    name: str

    @property
    def stem(self) -> str:
        """What its keys and topics begin with."""
        return f"celery-{self.name}" if self.name else "celery"

    @property
    def key_prefix(self) -> str:
        """The prefix of its registry keys."""
        return f"/app/{self.stem}/"

    def to_queue(self, queue: str) -> str:
        """Return covey's name for one of Celery's queues."""
        return to_covey_name(f"{self.stem}.{queue}" if self.name else queue)

    def to_topic(self, exchange: str, routing_key: str) -> str:
        """Return the topic of a message's event. Brokers retain an event for each topic, so there must be few."""
        group = re.match(r"(task|worker)\.", routing_key)
        return f"{self.stem}.{to_covey_name(exchange)}.{group[1] if group else 'message'}"

    def to_pattern(self, exchange: str, binding_key: str) -> str:
        """Return the pattern of a binding's events. Workers follow `worker.#`, which spares them those of each task."""
        if binding_key in ("task.#", "worker.#"):
            return self.to_topic(exchange, binding_key)
        return f"{self.stem}.{to_covey_name(exchange)}.*"
