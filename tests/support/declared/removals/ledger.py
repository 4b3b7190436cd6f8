"""Judges what happens to the rows of databases by what confirmed plans have said. It sees nothing else of covey.

| Promise | Meaning |
|---|---|
| attempt | A deletion or restoration needs a plan of its own. After one that has failed, that plan marks it |
| overwritten | No copy is restored over a database that exists, unless the plan has marked that |
| lost | A deletion loses only the rows written since its save. An unmarked save loses none of the earlier copy |
| adopted | What a failed restoration has left is neither changed nor saved as an original, until somebody keeps it |
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from covey.components.interfaces.fates import Cause

from support.declared.world import Broken

REMOVAL = "removal"
"""A step that deletes a database, or restores its original."""
RETURN = "return"
"""A step that brings a database back from the copy of its removal."""


class Permit(NamedTuple):
    """What a confirmed plan has said about one attempt."""

    is_marked: bool = False
    restores_original: bool = False
    saves_nothing: bool = False


@dataclass
class Attempt:
    host: object
    key: str
    step: str
    permit: Permit
    has_own_copy: bool


@dataclass
class Account:
    """What is known about one database of one host."""

    permits: dict[str, Permit] = field(default_factory=dict)
    """By step, the permit that no attempt has used."""
    restores_original: bool = False
    """Whether the last confirmed removal does."""
    may_undo: bool = False
    is_overwriting_postponed: bool = False
    """Whether the controller has asked for a retry of a marked return. That uses no attempt."""
    has_fresh_copy: bool = False
    """Whether there is a copy that no attempt and no cancellation has followed."""
    failed_step: str = ""
    """The step of the last attempt, unless that has reported its success."""
    is_decided: bool = False
    """Whether somebody has given that step up."""
    is_declined: bool = False
    """Whether the controller has declined the last call for good."""
    promised_rows: frozenset[int] = frozenset()
    """The rows that a plan has said will return."""


class Ledger:
    def __init__(self):
        self.accounts = defaultdict(Account)
        self.unsuccessful_attempts = 0
        """Those that have not reported a success, the declined calls and the undos."""
        self.has_restarted_in_step = False
        """Whether a node has restarted between a save and the record of the attempt's result."""
        self._hosts_in_step = set()

    # --- what the operator has seen and decided ---

    def note_plan(self, hosts, plan, before, after, undefine):
        """`before` and `after` have the declared keys. `undefine` says whether the removals are confirmed."""
        for host in hosts:
            for key in after:
                self._cancel_removal(host, key)
            for key in after - before:
                self.accounts[host, key].permits[RETURN] = Permit()
            for key in before - after:
                self._cancel_return(host, key)
            for removal in plan.cancelled_removals:
                self._cancel_removal(host, removal.key)
            for row in plan.node_changes:
                if host.name in row.nodes:
                    self._note_row(host, row, undefine)

    def _note_row(self, host, row, undefine):
        key = row.name[0]
        account = self.accounts[host, key]
        is_marked = bool(row.is_irreversible)
        saves_nothing = row.has_cause(Cause.LOSES_REMAINS)
        if row.action == "release" and undefine and row.removal in ("delete", "restore"):
            account.restores_original = row.removal == "restore"
            account.permits[REMOVAL] = Permit(is_marked, account.restores_original, saves_nothing)
            if is_marked and account.failed_step == RETURN and key not in host.databases:
                account.failed_step = ""  # The restoration is given up, and has left nothing to remove.
        elif row.action == "undefine" and row.halted_step:
            account.permits[REMOVAL] = Permit(is_marked, account.restores_original, saves_nothing)
        elif row.action == "undefine" and is_marked and REMOVAL in account.permits:
            account.permits[REMOVAL] = account.permits[REMOVAL]._replace(is_marked=True)
        elif row.outcome in ("unknown", "create_over_copy") or row.has_cause(Cause.EDITED):
            account.promised_rows = frozenset()
        elif row.action in ("define", "set") and is_marked:
            account.permits[RETURN] = Permit(is_marked=True)
        elif row.action == "define" and (copy := host.copies.get((key, "removal"))):
            # An original that is being restored replaces the database, as an earlier plan has said.
            is_being_replaced = account.failed_step == REMOVAL and account.restores_original
            is_hidden = key in host.databases and host.is_hiding  # It was created by hand, and must not be overwritten.
            account.promised_rows = frozenset(
                () if is_being_replaced or account.is_declined or is_hidden else copy.rows
            )

    def _cancel_removal(self, host, key):
        account = self.accounts[host, key]
        account.permits.pop(REMOVAL, None)
        account.has_fresh_copy = False
        account.is_decided |= account.failed_step == REMOVAL

    def _cancel_return(self, host, key):
        """A node that lags behind may still restore a database that is gone, but overwrites none."""
        account = self.accounts[host, key]
        account.promised_rows = frozenset()
        account.is_overwriting_postponed = False
        if RETURN in account.permits:
            account.permits[RETURN] = Permit()

    def note_keep(self, host, key):
        self._cancel_removal(host, key)
        account = self.accounts[host, key]
        if account.failed_step == RETURN:
            account.failed_step = ""
            self._cancel_return(host, key)

    def note_change_by_hand(self, host, key):
        """Somebody has created or deleted a database, so it is no longer what an attempt has left."""
        host.fates.forget()
        account = self.accounts[host, key]
        account.promised_rows = frozenset()
        account.is_decided = True

    def find_removal(self, host, key):
        return self.accounts[host, key].permits.get(REMOVAL)

    # --- what the controller has done ---

    def note_save(self, host, key, point, copy, permit):
        """`permit` is that of the removal when the node has sent the request."""
        if point == "original":
            self.note_configuration(host, key)
            return
        earlier = host.copies.get((key, point))
        lost = earlier.rows - (copy.rows if copy else set()) if earlier else set()
        if lost and not (permit and permit.is_marked):
            raise Broken("lost", f"{host.name} replaces the only copy of {len(lost)} rows of {key}")
        self.accounts[host, key].has_fresh_copy = True
        self._hosts_in_step.add(host)

    def note_restart(self, host):
        self.has_restarted_in_step |= host in self._hosts_in_step

    def note_settled(self):
        self._hosts_in_step = {host for (host, _), account in self.accounts.items() if account.has_fresh_copy}

    def note_configuration(self, host, key):
        account, database = self.accounts[host, key], host.databases.get(key)
        if database is None:
            account.failed_step = ""
        elif database.is_incomplete and account.failed_step == RETURN:
            raise Broken("adopted", f"{host.name} adopts the incomplete {key}")

    def begin_attempt(self, host, key, point, copy):
        """`point` names the `copy` that is to be restored, and is empty for an `undefine`."""
        account = self.accounts[host, key]
        step = RETURN if point == "removal" else REMOVAL
        permit = account.permits.pop(step, None)
        if step == RETURN and account.is_overwriting_postponed:
            permit = Permit(is_marked=True)
        account.is_overwriting_postponed = False
        if step == RETURN and account.may_undo and not permit:
            permit = Permit()
            self.unsuccessful_attempts += 1
        subject = f"the {step} of {key} on {host.name}"
        overwrites = key in host.databases and (copy or step == RETURN)
        if overwrites and not (permit and permit.is_marked and (step == RETURN or permit.restores_original)):
            raise Broken("overwritten", f"{subject} restores a copy over the database")
        if permit is None:
            raise Broken("attempt", f"no plan has permitted {subject}")
        if account.failed_step == step and not permit.is_marked:
            raise Broken("attempt", f"{subject} has failed, and no plan has marked its repetition")
        attempt = Attempt(host, key, step, permit, account.has_fresh_copy)
        self._hosts_in_step.add(host)
        account.permits.pop(RETURN, None)
        account.may_undo = step == REMOVAL
        account.has_fresh_copy = account.is_decided = account.is_declined = False
        account.failed_step = step
        self.unsuccessful_attempts += 1
        return attempt

    def note_destruction(self, attempt, rows):
        permit = attempt.permit
        if permit.is_marked and (attempt.step == RETURN or permit.restores_original or permit.saves_nothing):
            return
        copy = attempt.host.copies.get((attempt.key, "removal"))
        lost = rows - (copy.rows if copy else set())
        if lost and not (attempt.step == REMOVAL and attempt.has_own_copy):
            raise Broken("lost", f"the {attempt.step} of {attempt.key} on {attempt.host.name} loses {len(lost)} rows")

    def note_declined(self, host, key):
        """The controller has ended a step without an attempt, and covey has passed its reason on."""
        account = self.accounts[host, key]
        account.promised_rows = frozenset()
        account.is_decided = account.is_declined = True
        self.unsuccessful_attempts += 1

    def note_retry(self, attempt):
        is_overwriting = attempt.step == RETURN and attempt.permit.is_marked
        self.accounts[attempt.host, attempt.key].is_overwriting_postponed = is_overwriting

    def note_success(self, attempt):
        self.accounts[attempt.host, attempt.key].failed_step = ""
        self.unsuccessful_attempts -= 1
