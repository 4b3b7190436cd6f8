"""The join identity check, for every combination of the three ids."""

from __future__ import annotations

import itertools

import pytest
from covey.components.dcm.definitions import Replacement
from covey.components.dcm.identity.join_check import NO_CLONE_EVIDENCE, CloneEvidence, StoredIdentity, check_identity

LOCAL = StoredIdentity("c" * 32, 3, "d" * 32, "old")
OTHERS = [
    StoredIdentity("e" * 32, 3, "d" * 32, "old"),
    StoredIdentity("c" * 32, 4, "d" * 32, "old"),
    StoredIdentity("c" * 32, 3, "f" * 32, "old"),
]
RENEWED = StoredIdentity("c" * 32, 3, "d" * 32, "other")


def test_scenario_1_all_agree() -> None:
    assert (check_identity("old", LOCAL, LOCAL).scenario, check_identity("old", LOCAL, LOCAL).action) == (1, "join")


@pytest.mark.parametrize("found", [None, *OTHERS])
def test_scenario_2_undefined_while_away(found: StoredIdentity | None) -> None:
    verdict = check_identity("old", LOCAL, found)
    assert (verdict.scenario, verdict.action) == (2, "erase")


def test_scenario_3_identity_hardware_replaced() -> None:
    verdict = check_identity("new", LOCAL, LOCAL)
    assert (verdict.scenario, verdict.action) == (3, "replace")


@pytest.mark.parametrize("found", [None, *OTHERS])
def test_scenario_4_both(found: StoredIdentity | None) -> None:
    verdict = check_identity("new", LOCAL, found)
    assert (verdict.scenario, verdict.action) == (4, "erase")


@pytest.mark.parametrize(
    ("original", "local", "known"),
    [(None, LOCAL, True), ("old", None, True), ("old", LOCAL, False), (None, None, False)],
)
def test_what_cannot_be_decided_is_no_verdict(original: str | None, local: StoredIdentity | None, known: bool) -> None:
    for found in (None, LOCAL, *OTHERS):
        verdict = check_identity(original, local, found, global_known=known)
        assert (verdict.scenario, verdict.action) == (None, "wait")
        assert verdict.reason


def test_nothing_is_ever_erased_without_a_current_read_and_a_readable_id() -> None:
    copies = [None, LOCAL, RENEWED, *OTHERS]
    elsewhere = [NO_CLONE_EVIDENCE, CloneEvidence(online_at="x"), CloneEvidence(id_owner="y")]
    for original, local, found, known, other in itertools.product(
        [None, "old", "new"], copies, copies, [True, False], elsewhere
    ):
        verdict = check_identity(original, local, found, global_known=known, evidence=other)
        if verdict.action == "erase":
            assert original is not None
            assert local is not None
            assert known
            assert found != local and {found, local} != {LOCAL, RENEWED}
        if verdict.action in ("join", "replace"):
            assert found == local or (original, local, found) == ("old", RENEWED, LOCAL)
            assert other.online_at is None


@pytest.mark.parametrize("original", ["old", "new"])
def test_a_node_online_under_another_boot_makes_a_clone(original: str) -> None:
    verdict = check_identity(original, LOCAL, LOCAL, evidence=CloneEvidence(online_at="127.1.0.3:7400 (boot 77)"))
    assert (verdict.scenario, verdict.action, verdict.code) == (None, "refuse", "identity.clone")
    assert "127.1.0.3:7400" in verdict.reason


def test_a_definition_that_stands_with_another_id_belongs_to_the_machine_that_has_it() -> None:
    assert check_identity("other", LOCAL, RENEWED).action == "replace"
    assert check_identity("old", LOCAL, RENEWED).code == check_identity("new", LOCAL, RENEWED).code == "identity.clone"


def test_a_new_id_that_another_node_has_makes_a_clone() -> None:
    verdict = check_identity("new", LOCAL, LOCAL, evidence=CloneEvidence(id_owner="n2 (2)"))
    assert (verdict.action, verdict.code) == ("refuse", "identity.clone")
    assert "n2 (2)" in verdict.reason


def test_a_clone_elsewhere_does_not_stop_the_clean_up_of_an_undefined_node() -> None:
    assert check_identity("old", LOCAL, None, evidence=CloneEvidence(online_at="x")).scenario == 2


@pytest.mark.parametrize(
    ("original", "local_id", "global_id", "scenario"),
    [
        ("new", "old", "old", 3),  # begun, and no more
        ("new", "old", "new", 3),  # the global id is done, the local one is not
        ("new", "new", "new", 1),  # all done but the record
        ("old", "old", "old", 1),  # the old card was put back
        ("old", "old", "new", 3),  # put back when the global id was done
        ("third", "old", "old", 3),  # and replaced once more
        ("third", "old", "new", 3),
        ("new", "old", "third", None),  # somebody else's doing: no part of the replacement
    ],
)
def test_a_replacement_under_way_is_completed(original: str, local_id: str, global_id: str, scenario: int) -> None:
    local = StoredIdentity("c" * 32, 3, "d" * 32, local_id)
    found = StoredIdentity("c" * 32, 3, "d" * 32, global_id)
    assert check_identity(original, local, found, replacement=Replacement("old", "new")).scenario == scenario


def test_a_replacement_does_not_hide_another_definition() -> None:
    found = StoredIdentity("c" * 32, 3, "f" * 32, "new")
    assert check_identity("new", LOCAL, found, replacement=Replacement("old", "new")).scenario == 4


def test_without_a_local_copy_the_advice_names_the_global_one() -> None:
    assert "define it again" in check_identity("old", None, None, evidence=CloneEvidence(id_owner="n3 (3)")).reason
