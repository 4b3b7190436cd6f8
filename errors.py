"""Error classes, each with a stable dotted code and an exit code.

`covey explain CODE` prints the class docstring: the meaning, then the remedy. Errors cross the bus as `(code, message,
hint)` and `from_wire` rebuilds them. An unknown code becomes a `CoveyError` with that code. A program's own subclass
may share its code with others, so it is also identified by name.
"""

import copy
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar

EXIT_CODES: dict[int, str] = {
    0: "ok",
    1: "the operation failed",
    2: "invalid command line or arguments",
    3: "a predicate is false, or the cluster is not quorate",
    4: "not found",
    5: "refused by permission, policy or vote",
    6: "the registry is read-only or without quorum",
    7: "timeout; the operation may still complete",
    8: "identity conflict",
    9: "no daemon is reachable in this state directory",
    10: "invalid file",
}


by_code: dict[str, type[CoveyError]] = {}
"""Every error class that declares a code. No other class replaces one of this module."""

_by_name: dict[str, type[CoveyError]] = {}
"""The error classes of other modules, by `module:name`."""

_BUILT_IN_PREFIX = "covey:"
_SCRIPT_MODULES = frozenset({"__main__", "__mp_main__"})


class CoveyError(Exception):
    """An error without a more specific code. See the message and the daemon log for details."""

    code: str = "core.error"
    exit_code: ClassVar[int] = 1
    may_have_run: bool = True
    """False only if the failed call can be repeated: its handler did not start, or the registry has declined it."""
    is_transient: bool = False
    """Whether trying again later can help. It says nothing about whether the handler ran."""
    failed_call: str = ""
    """The topic of the bus operation that raised this error in this process, if one did."""
    class_names: tuple[str, ...] = ()
    """`module:name` of the error's class and of its bases, nearest first. Empty for covey's own classes.

    The bases that are covey's own come last, as `covey:CODE`.
    """
    message: str = ""  # These defaults are for a subclass whose `__init__` does not call this one.
    hint: str = ""
    _is_declined = False

    def __init__(self, message: str, hint: str = "", **details: object) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.details = details

    @cached_property
    def details(self) -> dict[str, Any]:
        """The keywords that the error was created with."""
        return {}

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        owner = by_code.get(cls.code)
        if "code" in vars(cls) and (owner is None or owner.__module__ != __name__):
            by_code[cls.code] = cls
        if cls.__module__ != __name__:
            bases = [base for base in cls.__mro__ if issubclass(base, CoveyError) and base is not CoveyError]
            custom = [f"{base.__module__}:{base.__qualname__}" for base in bases if base.__module__ != __name__]
            built_in = [_BUILT_IN_PREFIX + base.code for base in bases if base.__module__ == __name__]
            cls.class_names = (*custom, *built_in)
            _by_name[cls.class_names[0]] = cls

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message


by_code[CoveyError.code] = CoveyError


def not_run[Error: CoveyError](error: Error) -> Error:
    """Mark and return the error of a request that no handler has seen, and that none will see."""
    error.may_have_run = False
    return error


def declined[Error: CoveyError](error: Error) -> Error:
    """Return a copy of an error, with which a handler promises its caller that the request has had no effect.

    `may_have_run` cannot say this, because in a handler it is about the handler's own calls. The promise is not sent
    on by a caller that is itself a handler. It is made on a copy, because several requests may share the original.
    """
    copied = copy.copy(error)
    copied._is_declined = True
    return copied


def is_declined(error: CoveyError) -> bool:
    """Whether the error is a result of `declined` in this process."""
    return error._is_declined


class NotImplementedYet(CoveyError):
    """The requested feature is not implemented. Nothing was changed."""

    code = "core.not_implemented"


class InternalError(CoveyError):
    """A bug in covey or in a plugin. Please report it and include the traceback from the daemon log."""

    code = "core.internal"


class UsageError(CoveyError):
    """The command line or the call arguments are invalid. Nothing was changed. See `--help` for usage."""

    code = "core.usage"
    exit_code = 2


class NotFound(CoveyError):
    """The requested object does not exist. Use the matching `ls` subcommand to list existing objects."""

    code = "core.not_found"
    exit_code = 4


class Ambiguous(UsageError):
    """The name matches more than one object. Use one of the ids listed in the message."""

    code = "core.ambiguous"


class Refused(CoveyError):
    """The operation is not allowed in the current state. The message gives the reason. Nothing was changed."""

    code = "core.refused"
    exit_code = 5


class PredicateFalse(CoveyError):
    """A required condition is false. For `put --if-revision`, read the key again before retrying."""

    code = "core.predicate_false"
    exit_code = 3


class ChangedMeanwhile(PredicateFalse):
    """What was confirmed, or named with `--if-version`, has changed since. Nothing was done. Look at it again."""

    code = "core.changed_meanwhile"


class RestartPostponed(Refused):
    """The daemon was not restarted, because that could have interrupted a service or the registry, or because it could
    not have started again. It keeps running as before. Remove the cause, and run `covey node restart` again."""

    code = "dcm.restart_postponed"


class Timeout(CoveyError):
    """The request timed out. It may still complete, so check the current state before retrying."""

    code = "core.timeout"
    exit_code = 7
    is_transient = True


class InvalidFile(CoveyError):
    """A file is invalid. Each finding shows file:line:column, the allowed values and a suggested fix."""

    code = "config.invalid"
    exit_code = 10


# --- the bus -------------------------------------------------------------------------------------------------


class NoDaemon(CoveyError):
    """No daemon is reachable in this state directory. Start one with `covey node start FILE`, or pass `--state`."""

    code = "bus.no_daemon"
    exit_code = 9
    is_transient = True


class NoService(NotFound):
    """The service is not registered on the node's bus, or has not started yet. See `covey bus status`."""

    # This says nothing about what was asked for. Code that takes NotFound for an answer must let this one through.
    code = "bus.no_service"
    is_transient = True


class NoVerb(UsageError):
    """The service has no such RPC method. The message lists the available methods."""

    code = "bus.no_verb"


class BadArguments(UsageError):
    """The arguments do not match the RPC method. The message names the argument and what was expected."""

    code = "bus.bad_arguments"


class Denied(Refused):
    """Your role does not permit this operation. Assign roles with `security.roles` in the node configuration."""

    code = "bus.denied"


class NameTaken(Refused):
    """Another client on this node already provides a service with this name. Stop it, or choose another name."""

    code = "bus.name_taken"


class ServiceDied(CoveyError):
    """The service exited before responding. The request may have been applied, so check before retrying."""

    code = "bus.service_died"
    is_transient = True


class UpstreamError(CoveyError):
    """The handler ran, but a call that it made was rejected. It may have done part of its work, so check before
    retrying. The message names the rejected call and its error."""

    code = "bus.upstream"

    @cached_property
    def is_transient(self) -> bool:  # type: ignore[override]
        """Whether the error of the nested call is transient."""
        return self.cause.is_transient

    @property
    def cause(self) -> CoveyError:
        """The error of the nested call."""
        details = self.details
        code, message = str(details.get("code", CoveyError.code)), str(details.get("message", self.message))
        names = details.get("classes")
        class_names = list(map(str, names)) if isinstance(names, list) else []
        return from_wire(code, message, str(details.get("hint", "")), class_names=class_names)


class ConnectionLost(CoveyError):
    """The connection to the local broker was lost. The request may have been applied, so check before retrying."""

    code = "bus.connection_lost"
    is_transient = True


class Unreachable(CoveyError):
    """The node is unreachable at all of its addresses. `covey liveness status` shows which nodes are alive."""

    code = "bus.unreachable"
    is_transient = True


class UnknownNode(Unreachable):
    """The local node knows no cluster member with this name or number. `covey node ls` lists the nodes. A node that has
    just started knows none for a moment."""

    code = "bus.unknown_node"
    exit_code = 4


class Overloaded(CoveyError):
    """A queue is full because the receiver cannot keep up. If `may_have_run` is false, retry later. Otherwise the
    request may have taken effect and only its response was dropped, so check before retrying."""

    code = "bus.overloaded"
    is_transient = True


class TooLarge(Refused):
    """A message or value exceeds the size limit. Registry values are limited to 1 MiB. If the message was a result,
    the method has run."""

    code = "bus.too_large"


class Malformed(CoveyError):
    """Data received on the bus is not a valid message of a supported protocol version. It was dropped.

    `call_as`, `value_as` and `body_as` also raise it for data that does not have the requested type.
    """

    code = "bus.malformed"


# --- security ------------------------------------------------------------------------------------------------


class KeyFileError(CoveyError):
    """The node's key file is unusable. The node was not started and no replacement key was generated."""

    code = "security.key"
    exit_code = 10


class KeyMissing(KeyFileError):
    """The configured key file does not exist. Restore it, or run `covey node init FILE` if it is permanently lost.

    That command generates a key for a node outside any cluster, and prints recovery steps for a cluster member. Keys
    are never regenerated automatically, because peers authenticate the node by its existing key.
    """

    code = "security.key_missing"


class KeyUnreadable(KeyFileError):
    """The key file is unreadable or is not a regular file. The message gives the reason."""

    code = "security.key_unreadable"


class KeyMode(KeyFileError):
    """The key file is readable or writable by others. Run `chmod 600` on it, or use 0440 for the daemon's group.

    If the key may have been exposed, undefine the node, generate a new key and define the node again.
    """

    code = "security.key_mode"


class KeyOwner(KeyFileError):
    """The key file is not owned by the daemon's user. Run `chown` on it, or start the daemon as its owner."""

    code = "security.key_owner"


class KeySymlink(KeyFileError):
    """The key file is a symbolic link, which could be redirected. Configure the path of the file itself."""

    code = "security.key_symlink"


class KeyMalformed(KeyFileError):
    """The key file does not contain a key pair in the format of `covey node init`. Restore the original file."""

    code = "security.key_malformed"


class KeyMismatch(KeyFileError):
    """The public and secret keys in the file do not match. The file was edited, or two key files were combined."""

    code = "security.key_mismatch"


class KeyExists(Refused):
    """The file already exists, and keys are never overwritten. Choose another name, or move the existing file."""

    code = "security.key_exists"


class SecretFileError(CoveyError):
    """The file that `cluster.secret` names is missing, unreadable or accessible to other users. Copy it from another
    node with mode 0600, or create one for a new cluster with `covey cluster secret new FILE`."""

    code = "security.secret_file"
    exit_code = 10


class WeakSecret(SecretFileError):
    """The cluster secret is short or repetitive, so it could be guessed from captured traffic. Generate one with
    `covey cluster secret new FILE`."""

    code = "security.weak_secret"


# --- registry ------------------------------------------------------------------------------------------------


class RegistryError(CoveyError):
    """A registry operation failed. The message gives the reason."""

    code = "registry.error"


class KeyNotFound(NotFound):
    """The key does not exist in the registry. `covey registry ls PREFIX` lists existing keys."""

    code = "registry.not_found"


class ReadOnly(RegistryError):
    """The registry is not accepting writes. See `closed_because` in `covey registry status` for the reason. While the
    cluster is held after a restore, only requests for a lock get this error."""

    code = "registry.read_only"
    exit_code = 6
    is_transient = True


class DiskFull(ReadOnly):
    """Too few registry servers have free disk space, so nothing was written. Free space on the listed servers. Writes
    resume automatically."""

    code = "registry.disk_full"


class QuotaExceeded(RegistryError):
    """The write would take the registry beyond its quota, so nothing was written. Delete keys with `covey registry
    delete --prefix PREFIX`, or raise the quota with `covey registry quota SIZE`. Deletes, writes that add no data,
    leases and locks still work."""

    code = "registry.quota_exceeded"
    exit_code = 6


class DiskFailed(RegistryError):
    """The registry stopped because a disk write or sync failed. The message gives the file, offset and errno."""

    code = "registry.disk_failed"


class NoQuorum(RegistryError):
    """The primary registry server is unreachable, so writes and linearizable reads fail. Check the servers with `covey
    registry status`. `covey registry get KEY --consistency stale` reads the last known value."""

    code = "registry.no_quorum"
    exit_code = 6
    is_transient = True


class NotPrimary(NoQuorum):
    """The server is not the primary. Clients follow the redirect automatically and report this if they give up."""

    code = "registry.not_primary"


class RequestExpired(CoveyError):
    """The retry came after the deduplication window. The write may have been applied, so read the key first."""

    code = "registry.request_expired"


class Damaged(NoQuorum):
    """A file in this server's replica is corrupt. Reading stopped at the path and offset in the message."""

    code = "registry.damaged"


class BackupDamaged(InvalidFile):
    """The file is not a registry backup, or is incomplete. The message gives the position. Nothing was restored."""

    code = "registry.backup_damaged"


class WrongCluster(Refused):
    """The request is addressed to a different cluster. No data was returned or changed."""

    code = "registry.wrong_cluster"


class CompareFailed(PredicateFalse):
    """A comparison in the transaction failed, so nothing was written. Read the key again before retrying."""

    code = "registry.compare_failed"


class ReservedKey(Denied):
    """Users can write only under `/app/`. All other keys are reserved for components."""

    code = "registry.reserved_key"


class BadKey(UsageError):
    """A key must be an absolute path such as `/app/name`, with no empty segments and at most 512 bytes of UTF-8."""

    code = "registry.bad_key"


class Compacted(RegistryError):
    """The requested revision has been compacted. List the prefix, then watch from the list's revision + 1."""

    code = "registry.compacted"


class LeaseNotFound(NotFound):
    """The lease has expired, was revoked or never existed. Nothing was written. `covey lease ls` lists the leases."""

    code = "registry.lease_not_found"


class LeaseLost(RegistryError):
    """The lease was revoked, or could not be renewed in time. Its keys are deleted when it expires."""

    code = "registry.lease_lost"
    exit_code = 6
    is_transient = True


class LockLost(LeaseLost):
    """The lock's lease was revoked or could not be renewed in time, so another process may soon hold the lock. Stop
    the work that it protects. If short outages cause this, use a longer time to live."""

    code = "registry.lock_lost"


class LockBusy(Refused):
    """Another process holds the lock, or the cluster is held after a restore, and the caller chose not to wait longer.
    `covey registry locks` lists the holders."""

    code = "registry.lock_busy"
    is_transient = True


# --- groups --------------------------------------------------------------------------------------------------


class GroupsError(CoveyError):
    """A Group Services operation failed. The message gives the reason."""

    code = "groups.error"


class CoordinatorChanged(GroupsError):
    """The coordinator was lost before the decision was durable, so no member received it. Propose again."""

    code = "groups.coordinator_changed"
    is_transient = True


class NotMember(Refused):
    """This operation requires group membership. Join the group first."""

    code = "groups.not_member"


class Frozen(GroupsError):
    """This node has lost quorum. Its groups are suspended until quorum is regained."""

    code = "groups.frozen"
    exit_code = 6
    is_transient = True


class Rejected(Refused):
    """The proposal was rejected. The message lists the members that voted against it and their reasons."""

    code = "groups.rejected"


# --- queues --------------------------------------------------------------------------------------------------


class QueueFull(Refused):
    """The queues have reached their limit of bytes, queues or workers, or a grant its part of one, so nothing
    was added. Workers can still finish jobs. See `covey queue ls`, then start workers or remove jobs with
    `covey queue rm`."""

    code = "queue.full"
    is_transient = True


class JobNotFound(NotFound):
    """The queue has no job with this id. It was never added, was removed, or has ended and is no longer kept."""

    code = "queue.job_not_found"


class NoSubscriber(NotFound):
    """No queue is subscribed to a durable event's topic, so it was neither stored nor sent. Check the topic's spelling,
    and start the subscriber before the publisher, or run `covey queue subscribe`."""

    code = "queue.no_subscriber"


class JobFailed(CoveyError):
    """A job has failed for the last time. The message and the detail `code` are those of its last attempt. Fix the
    cause and run `covey queue retry`, or remove the job with `covey queue rm`."""

    code = "queue.job_failed"


class JobCancelled(JobNotFound):
    """A job was cancelled, or replaced by a later one with its key, so it has no result. A put with its id adds a new
    job."""

    code = "queue.job_cancelled"


class ResultDropped(CoveyError):
    """A job has run and is done, but the queues had no room for its result. Adding the job again
    would repeat its effects. See `covey queue ls`."""

    code = "queue.result_dropped"


class WorkerLost(CoveyError):
    """A job's worker was killed, was cut off or stopped responding. That uses one of the job's attempts."""

    code = "queue.worker_lost"
    is_transient = True


# --- liveness ------------------------------------------------------------------------------------------------


class StaleEpoch(CoveyError):
    """The primary changed, so a request from the previous primary was rejected. It is retried automatically."""

    code = "liveness.stale_epoch"
    is_transient = True


# --- configuration and identity ------------------------------------------------------------------------------


class LocalDamaged(CoveyError):
    """A local state file is corrupt or was edited, and was not loaded. The message gives the path."""

    code = "dcm.local_damaged"
    exit_code = 10


class AlreadyRunning(Refused):
    """Another daemon is using this state directory. Stop it (the message gives its PID), or use another directory."""

    code = "dcm.already_running"


class AlreadyDefined(Refused):
    """The cluster, node, number, name or address is already defined. Nothing was changed."""

    code = "dcm.already_defined"


class NotDefined(Refused):
    """This node is not defined in the requested cluster, or in any. See `covey node ls` and `covey cluster ls`."""

    code = "dcm.not_defined"


class Stranded(NotDefined):
    """The cluster has no record of this node's definition, usually because it was restored from a backup that is older.
    The node erases nothing by itself. `covey node verdict` on it shows how to add it again.
    """

    code = "dcm.stranded"


class NodeOnline(Refused):
    """The operation requires the node to be offline. Run `covey node offline` first."""

    code = "dcm.node_online"


class NotOnline(Refused):
    """The operation requires the node to be online. Run `covey node online` first."""

    code = "dcm.not_online"
    is_transient = True


class QueuesDown(NotOnline):
    """The plugin covey-queue does not run on this node, or on the registry's primary, which serves all queues. Stored
    jobs are kept. Run `covey plugin why covey-queue` on that node."""

    code = "queue.down"


class Busy(Refused):
    """Another operation of the same kind is in progress. Retry when it has finished."""

    code = "dcm.busy"
    is_transient = True


class Preflight(Refused):
    """Preflight checks found a problem with the node or its network path to the cluster. Nothing was changed. Run
    `covey explain` on the code of each finding, fix the problems and define the node again."""

    code = "dcm.preflight"


class MoveFailed(CoveyError):
    """The node did not come online in the target cluster and is returning to its previous one. The message shows the
    last step reached. Check `covey node boot-log` and the node log, fix the cause and retry."""

    code = "dcm.move_failed"


class TokenInvalid(UsageError):
    """The join token is malformed, so no request was sent. Copy the token printed by `covey node prepare`."""

    code = "dcm.token_invalid"


class TokenNeeded(Refused):
    """With `security: {mode: curve}`, defining a node requires a join token. Run `covey node prepare` on the new node,
    then `covey node define ADDRESS --token T`. Nothing was changed."""

    code = "dcm.token_needed"


class TokenRefused(Refused):
    """The join token was rejected: it is used, expired, or issued for another node or key. Only the audit log of the
    rejecting node records which. Run `covey node prepare` there for a new token. Nothing was changed."""

    code = "dcm.token_refused"


class EnrolmentRefused(Refused):
    """A node could not enrol: its secret differs from the server's, or the server has `enrol: false`. Copy the secret
    file from a server, or define the node with a join token. The node keeps retrying."""

    code = "dcm.enrolment_refused"


class Excluded(Refused):
    """The node was undefined, so it cannot enrol with the shared secret. To allow it, run `covey node readmit NAME` on
    a member."""

    code = "dcm.excluded"


class KeyChanged(CoveyError):
    """The node's key has changed since it was defined, so peers reject it. Restore the old key file, or undefine the
    node and define it again; `covey node forget` removes the local definition. Nothing was changed."""

    code = "identity.key_changed"
    exit_code = 8


class IdentityUnreadable(CoveyError):
    """The node's original id cannot be read from its source. The identity check waits and nothing is deleted."""

    code = "identity.unreadable"
    exit_code = 8


class IdentityConflict(CoveyError):
    """The host id does not match the expected id. `covey node verdict` shows the three ids and the fix."""

    code = "identity.conflict"
    exit_code = 8


class IdentityClone(IdentityConflict):
    """Two hosts claim to be the same node (a cloned disk or image). The message names both. Nothing was changed.

    On the clone, remove the state directory and the key file, configure a unique identity (`node: identity:`), and
    define it as a new node.
    """

    code = "identity.clone"


# --- plugins, controllers, resources -------------------------------------------------------------------------


class PluginError(CoveyError):
    """A plugin failed. `covey plugin why NAME` shows the reason. Other plugins are not affected."""

    code = "plugin.failed"


class Retry(CoveyError):
    """A controller or a job's handler reported a temporary failure. Retry later. The detail `after` gives the seconds
    to wait, during which covey pauses its own calls to that class, or postpones that job. With
    `uses_attempt=False`, this does not count as one of the job's attempts."""

    code = "resource.retry"
    is_transient = True

    def __init__(self, message: str = "a temporary failure", hint: str = "", **details: object) -> None:
        super().__init__(message, hint, **details)


class Cancelled(CoveyError):
    """The action or change was cancelled: by an operator, because its caller gave up, or because its controller
    stopped. If it had started, it may have been partly applied."""

    code = "resource.cancelled"


class Failed(CoveyError):
    """A controller or a job's handler reported a permanent failure, so retrying will not help. See the message. With
    `expires=True`, that job is kept only as long as a done one, and raises no alert."""

    code = "resource.failed"


class ResourceNotFound(NotFound):
    """The class or resource does not exist. See `covey resource classes` and `covey resource ls CLASS`."""

    code = "resource.not_found"


class Gone(ResourceNotFound):
    """The resource no longer exists. A controller raises this from `read` to have the resource marked as gone."""

    code = "resource.gone"

    def __init__(self, message: str = "the resource no longer exists", hint: str = "", **details: Any) -> None:
        super().__init__(message, hint, **details)


class Diverged(Failed):
    """A replica cannot follow its primary without discarding data. A controller raises this from `follow`."""

    code = "resource.diverged"


class BadAttribute(UsageError):
    """A value does not match the class description. `covey resource class CLASS` shows names, types and units."""

    code = "resource.bad_attribute"


class Unsupported(Refused):
    """The controller does not support this operation. See `covey resource class CLASS`."""

    code = "resource.unsupported"


class ResourceExists(Refused):
    """A resource with this key already exists. Use `covey resource set` to change it."""

    code = "resource.exists"


class ResourceStays(Failed):
    """The controller leaves this resource in place, because removing or restoring it would destroy something that
    covey has not put there, or because its saved copy is gone. Remove it by hand if it is no longer needed."""

    code = "resource.stays"


class OtherKey(Failed):
    """The controller has created the resource under another key than the one that was given, for example in lower case.
    That resource exists now. Use or declare the key that the message names."""

    code = "resource.other_key"


class ResourceManaged(Refused):
    """A failover service manages this resource, and the change could run it on two nodes or disrupt it. Use `covey
    failover move`, or `covey failover pause` for maintenance. `--force` skips the check."""

    code = "resource.managed"


class UndeclaredAttribute(PluginError):
    """A controller reported an undeclared attribute or a value of the wrong type. It was not stored."""

    code = "plugin.undeclared_attribute"


class CycleError(CoveyError):
    """The declared dependencies form a cycle, so nothing was started. Remove one dependency of the cycle shown."""

    code = "plugin.cycle"


# --- the command line ----------------------------------------------------------------------------------------


class BadExpression(UsageError):
    """A filter, selection or condition is invalid. The message shows the position and what was expected."""

    code = "expression.invalid"


class LabFailed(CoveyError):
    """A lab node failed to start or stop, or a scenario step failed. The message shows the log tail or output."""

    code = "lab.failed"


class NoLab(NotFound):
    """The directory contains no lab, or the lab has no such node. Create a lab with `covey lab up`."""

    code = "lab.not_found"


def from_wire(
    code: str,
    message: str,
    hint: str = "",
    details: dict[str, Any] | None = None,
    *,
    class_names: Sequence[str] = (),
    attributes: Mapping[str, Any] | None = None,
    may_have_run: bool = True,
) -> CoveyError:
    """Rebuild an error received on the bus, as the nearest class that this process has defined.

    The class's `__init__` is not called, because it may take any arguments.
    """
    cls = by_code.get(code) or _nearest_built_in(class_names)
    named = next(filter(None, map(_find_class, class_names)), None)
    if named and not issubclass(cls, named):
        cls = named
    try:
        error = cls.__new__(cls)
    except Exception:  # The class has a `__new__` that needs arguments.
        error = CoveyError(message)
    BaseException.__init__(error, message)
    state = vars(error)  # Assignments could run a subclass's properties.
    state |= {name: value for name, value in (attributes or {}).items() if _is_custom_attribute(cls, name)}
    state |= {"code": code, "message": message, "hint": hint, "details": details or {}}
    state["may_have_run"] = may_have_run
    state["class_names"] = tuple(class_names)  # A process that lacks the class can still pass the error on.
    return error


def custom_attributes(error: CoveyError) -> dict[str, Any]:
    """Return the public attributes that a program's own error class has added."""
    if not error.class_names:
        return {}
    attributes = dict(vars(error))
    if error.is_transient is not _nearest_built_in(error.class_names).is_transient:  # The receiver may lack the class.
        attributes["is_transient"] = error.is_transient
    return {name: value for name, value in attributes.items() if _is_custom_attribute(type(error), name)}


def _nearest_built_in(class_names: Sequence[str]) -> type[CoveyError]:
    """Return the first of covey's own classes among these that this release has."""
    codes = (name.removeprefix(_BUILT_IN_PREFIX) for name in class_names if name.startswith(_BUILT_IN_PREFIX))
    return next((by_code[code] for code in codes if code in by_code), CoveyError)


def _is_custom_attribute(cls: type[CoveyError], name: str) -> bool:
    is_reserved = hasattr(CoveyError, name) and name != "is_transient"  # A program's own error may set that one.
    return not (name.startswith("_") or is_reserved or callable(getattr(cls, name, None)))


def _find_class(name: str) -> type[CoveyError] | None:
    """Return the class with this `module:name`. A module that one process imports can be the script of another."""
    if name in _by_name:
        return _by_name[name]
    module, _, qualified_name = name.partition(":")
    namesakes = [cls for cls in list(_by_name.values()) if cls.__qualname__ == qualified_name]
    matches = [cls for cls in namesakes if module in _SCRIPT_MODULES or cls.__module__ in _SCRIPT_MODULES]
    return matches[0] if len(matches) == 1 else None
