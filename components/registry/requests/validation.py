"""Validates write requests and converts them to log entry bodies. Pure: no I/O.

Comparisons are evaluated later, by the store, in log order.
"""

from covey.components.interfaces.registry import Operation
from covey.components.records.registry_keys import MAX_VALUE_BYTES, SERVERS_KEY, check_key, pack_value
from covey.components.registry.messages import AppendSystem, LeasedTransact, Transact
from covey.components.registry.settings import MAX_OPERATIONS, MAX_TRANSACTION_BYTES
from covey.components.registry.state.entries import LeasedTransaction, SystemEntry, Transaction
from covey.errors import BadArguments, Refused, TooLarge

from .scoped_ids import remove_scope

SERVERS_HINT = "use covey registry define-server, undefine-server, online or offline"
MAX_NAME_BYTES = 512
MAX_ENTRIES_PER_SLOT = 4_096
ENCODING_OVERHEAD_BYTES = 16
"""Maximum encoding overhead in bytes per key or id."""
PackedOperations = tuple[tuple[str, bytes | None], ...]


def transaction_entry(request: Transact) -> tuple[Transaction, int]:
    """Return a transaction's entry and approximate size. Raises BadKey, BadArguments, TooLarge or Refused."""
    check_request_id(request.id)
    # Most transactions are a single operation, which cannot exceed the limits.
    if len(request.then) == 1 and not request.compare and not request.otherwise:
        key, value = operation = _pack_operation(request.then[0])
        size = 2 * ENCODING_OVERHEAD_BYTES + len(request.id) + len(key) + len(value or b"")
        return Transaction(request.id, (), (operation,), (), request.system, request.since), size
    if max(len(request.compare), len(request.then), len(request.otherwise)) > MAX_OPERATIONS:
        raise TooLarge(
            f"a transaction is limited to {MAX_OPERATIONS} comparisons and operations",
            "split it into smaller transactions",
        )
    then, size = _pack_branch(request.then)
    otherwise, otherwise_size = _pack_branch(request.otherwise)
    size += otherwise_size
    if size > MAX_TRANSACTION_BYTES:
        raise TooLarge(
            f"the transaction has {size} bytes, at most {MAX_TRANSACTION_BYTES} are allowed",
            "split it into smaller transactions",
        )
    compare = tuple([(check_key(comparison.key), comparison.mod_revision) for comparison in request.compare])
    size += sum([len(key) for key, _ in compare])
    size += ENCODING_OVERHEAD_BYTES * (1 + len(compare) + len(then) + len(otherwise)) + len(request.id)
    return Transaction(request.id, compare, then, otherwise, request.system, request.since), size


def leased_transaction_entry(request: LeasedTransact) -> tuple[LeasedTransaction, int]:
    """Return the entry and size of a transaction that attaches keys to leases. Raises like `transaction_entry`."""
    entry, size = transaction_entry(request)
    then, otherwise = (
        tuple((operation.key, operation.lease) for operation in branch if operation.lease is not None)
        for branch in (request.then, request.otherwise)
    )
    body = LeasedTransaction(
        entry.id, entry.compare, entry.then, entry.otherwise, entry.system, entry.since, then, otherwise
    )
    return body, size


def _pack_branch(operations: tuple[Operation, ...]) -> tuple[PackedOperations, int]:
    """Return operations in their log form, and the size of their keys and values."""
    packed: dict[str, bytes | None] = {}
    size = 0
    for operation in operations:
        key, value = _pack_operation(operation)
        if key in packed:
            raise BadArguments(f"duplicate key {key!r} in transaction", "keep only the last operation on this key")
        packed[key] = value
        size += len(key) + len(value or b"")
    return tuple(packed.items()), size


def _pack_operation(operation: Operation) -> tuple[str, bytes | None]:
    key = check_key(operation.key)
    if key == SERVERS_KEY:
        raise Refused(f"{SERVERS_KEY} cannot be written directly", SERVERS_HINT)
    return key, pack_value(key, operation.value) if operation.op == "put" else None


def system_entry(request: AppendSystem) -> SystemEntry:
    """Return a component's system entry. Raises BadArguments or TooLarge."""
    check_request_id(request.id)
    for name, text in (("kind", request.kind), ("slot", request.slot)):
        if len(text.encode()) > MAX_NAME_BYTES:
            raise BadArguments(f"the {name} of a system entry has more than {MAX_NAME_BYTES} bytes")
    if not request.kind:
        raise BadArguments("a system entry needs a kind", "prefix it with the component name, as in `liveness.view`")
    if not 0 <= request.keep <= MAX_ENTRIES_PER_SLOT:
        raise BadArguments(f"keep={request.keep}: a slot keeps 0 to {MAX_ENTRIES_PER_SLOT} entries")
    if len(request.body) > MAX_VALUE_BYTES:
        raise TooLarge(f"the system entry has {len(request.body)} bytes, at most {MAX_VALUE_BYTES} are allowed")
    return SystemEntry(request.id, request.kind, request.slot, request.body, request.keep)


def check_request_id(request_id: str) -> None:
    """Raise BadArguments if a request id is too long. Its scope does not count."""
    if len(request_id) > MAX_NAME_BYTES // 4 and len(remove_scope(request_id).encode()) > MAX_NAME_BYTES:
        raise BadArguments(f"the request id has more than {MAX_NAME_BYTES} bytes")
