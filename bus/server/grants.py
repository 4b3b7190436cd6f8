"""What grants let users do without the operator role. Pure: no I/O.

Only the broker of a user's own node knows its grant, because a uid has no meaning elsewhere. Such a user keeps the
read-only role, so whatever does not know about grants refuses it.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Literal

import msgspec
from covey.bus.messages import Envelope, Role, topic_matches
from covey.bus.peers.endpoints import Endpoint, LocalClient
from covey.bus.previous_release import changes_nothing
from covey.errors import Denied, NoService

PatternField = Literal["locks", "services", "topics", "queues"]
Field = Literal["keys", PatternField]

UNKNOWN_GRANTS_HINT = "grants do not apply until the node has joined; see `covey node show`"

READ_ONLY_HINT = "this connection is read-only; open one without `read_only`"

OPEN_TOPICS = frozenset({"liveness.clock"})
"""The topics that every user may subscribe to. They have only status, and `TrustedClock` needs them."""


class Grant(msgspec.Struct, frozen=True):
    """The union of the grants that list a user. `applications` has their names.

    `keys` has prefixes. The other permissions are patterns: a name, or the start of one followed by `*`.
    `read_only` marks the empty grant of a read-only connection.
    """

    applications: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    locks: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    topics: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()
    read_only: bool = False

    def require(self, field: PatternField, name: str) -> None:
        """Raise Denied unless a pattern in `field` covers the name: `locks`, `services`, `topics` or `queues`."""
        if not matches_any(getattr(self, field), name):
            raise self.refusal(f"using the {field.removesuffix('s')} {name[:80]!r}", field, name[:80])

    def refusal(self, action: str, field: Field, missing: str) -> Denied:
        """Return the error for an action that would be allowed with the value `missing` in a field of an entry."""
        if self.read_only:
            return Denied(f"{action} needs the role operator, you have look", READ_ONLY_HINT)
        if not self.applications:
            hint = (
                f"give the user a grant under `applications` in the cluster file, with `{field}: [{missing!r}]`, "
                "or in security.roles of the node file"
            )
            return Denied(f"{action} needs the role operator, you have look", hint)
        message = f"{action} is not allowed by the grant {', '.join(self.applications)}"
        return Denied(message, f"add {missing!r} to `applications.{self.applications[0]}.{field}` in the cluster file")


NO_GRANT = Grant()


def matches_any(patterns: Iterable[str], name: str) -> bool:
    """Whether one of a grant's patterns covers a name."""
    return any(topic_matches(pattern, name) for pattern in patterns)


class Grants:
    """Checks the clients that have the read-only role. `by_uid` is None while the node does not know the section."""

    def __init__(self, is_reserved: Callable[[str], bool]) -> None:
        self.by_uid: Mapping[int, Grant] | None = {}
        self._is_reserved = is_reserved

    def of(self, uid: int, read_only: bool) -> Grant:
        """Return the grant of a client, which has none if it has asked to be `read_only`."""
        if read_only:
            return Grant(read_only=True)
        if not self.by_uid:
            return NO_GRANT
        return self.by_uid.get(uid, NO_GRANT)

    def role_of_call(self, origin: Endpoint, destination: str, topic: str) -> Role:
        """Return the role of a request from a sender that has the role look. Raises as `_granted_role` does."""
        if not isinstance(origin, LocalClient):
            return Role.LOOK
        service = destination.partition("@")[0]
        if origin.read_only:  # A provider of 0.10.0 ignores the reading role.
            return origin.reading_role if changes_nothing(service, topic) else Role.LOOK
        return self._granted_role(origin, service)

    def reading_role_of_call(self, origin: Endpoint, request: Envelope) -> int:
        """Return the role that a read-only client has for a read-only method, which is that of its user, or else 0."""
        if not isinstance(origin, LocalClient):
            return request.reading_role  # Another broker is trusted for its callers' roles.
        if not origin.read_only:
            return 0
        return origin.reading_role or self._granted_role(origin, request.destination.partition("@")[0])

    def _granted_role(self, origin: LocalClient, service: str) -> Role:
        """Return operator if the user's grant covers a service, since methods need that by default.

        Raises NoService while the grants are unknown, because the service would deny a caller who only has to wait.
        """
        if self._is_reserved(service):
            return Role.LOOK
        if self.by_uid is None:
            raise NoService(f"'{service}' cannot be called yet", UNKNOWN_GRANTS_HINT)
        grant = self.of(origin.uid, read_only=False)
        return Role.OPERATOR if matches_any((*grant.services, *grant.calls), service) else Role.LOOK

    def may_keep_serving(self, client: LocalClient) -> bool:
        """Whether a client's grant covers all of its services."""
        patterns = self.of(client.uid, client.read_only).services
        return all(matches_any(patterns, service) for service in client.services)

    def check_service(self, uid: int, read_only: bool, name: str) -> None:
        """Raise Denied unless a client may have this name, for itself or for a service."""
        grant = self.of(uid, read_only)
        if not matches_any(grant.services, name):
            raise self._refusal(grant, f"serving '{name}'", "services", name)

    def check_topic(self, client: LocalClient, topic: str) -> None:
        """Raise Denied unless a client may publish a topic that is not reserved."""
        grant = self.of(client.uid, client.read_only)
        if not matches_any(grant.topics, topic):
            raise self._refusal(grant, f"publishing '{topic}'", "topics", topic)

    def subscription_refusal(self, client: LocalClient, pattern: str) -> Denied | None:
        """Return the error for a client that may not get all events of a topic or pattern."""
        if client.reading_role >= Role.OPERATOR:
            return None
        return self.reading_refusal(self.of(client.uid, read_only=False), pattern)

    def reading_refusal(self, grant: Grant, pattern: str) -> Denied | None:
        """Return the error for a user without a role whose grant does not cover all of a topic or pattern."""
        if pattern in OPEN_TOPICS:
            return None
        action = f"reading the events of '{pattern}'"
        if pattern == "*" or self._is_reserved(pattern):  # No entry can list the topics of components.
            hint = "list the user in `security.roles.operator` of the node file, or name only the topics of a grant"
            return Denied(f"{action} needs the role operator, you have look", hint)
        return None if matches_any(grant.topics, pattern) else self._refusal(grant, action, "topics", pattern)

    def _refusal(self, grant: Grant, action: str, field: Field, missing: str) -> Denied:
        error = grant.refusal(action, field, missing)
        return Denied(error.message, UNKNOWN_GRANTS_HINT, grants_unknown=True) if self.by_uid is None else error
