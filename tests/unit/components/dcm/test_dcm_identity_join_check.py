"""The join identity check, for every combination of the three ids."""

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


@pytest.mark.parametrize("global_copy", [None, *OTHERS])
def test_scenario_2_undefined_while_away(global_copy: StoredIdentity | None) -> None:
    verdict = check_identity("old", LOCAL, global_copy)
    assert (verdict.scenario, verdict.action) == (2, "erase")


def test_scenario_3_identity_hardware_replaced() -> None:
    verdict = check_identity("new", LOCAL, LOCAL)
    assert (verdict.scenario, verdict.action) == (3, "replace")


@pytest.mark.parametrize("global_copy", [None, *OTHERS])
def test_scenario_4_both(global_copy: StoredIdentity | None) -> None:
    verdict = check_identity("new", LOCAL, global_copy)
    assert (verdict.scenario, verdict.action) == (4, "erase")


@pytest.mark.parametrize(
    ("original", "local", "known"),
    [(None, LOCAL, True), ("old", None, True), ("old", LOCAL, False), (None, None, False)],
)
def test_an_inconclusive_check_waits(original: str | None, local: StoredIdentity | None, known: bool) -> None:
    for global_copy in (None, LOCAL, *OTHERS):
        verdict = check_identity(original, local, global_copy, global_known=known)
        assert (verdict.scenario, verdict.action) == (None, "wait")
        assert verdict.reason


def test_nothing_is_erased_without_a_registry_read_and_a_readable_id() -> None:
    copies = [None, LOCAL, RENEWED, *OTHERS]
    evidences = [NO_CLONE_EVIDENCE, CloneEvidence(online_at="x"), CloneEvidence(id_owner="y")]
    for original, local, global_copy, known, evidence in itertools.product(
        [None, "old", "new"], copies, copies, [True, False], evidences
    ):
        verdict = check_identity(original, local, global_copy, global_known=known, evidence=evidence)
        if verdict.action == "erase":
            assert original is not None
            assert local is not None
            assert known
            assert global_copy != local and {global_copy, local} != {LOCAL, RENEWED}
        if verdict.action in ("join", "replace"):
            assert global_copy == local or (original, local, global_copy) == ("old", RENEWED, LOCAL)
            assert evidence.online_at is None


@pytest.mark.parametrize("original", ["old", "new"])
def test_a_node_that_is_online_under_another_boot_id_is_a_clone(original: str) -> None:
    verdict = check_identity(original, LOCAL, LOCAL, evidence=CloneEvidence(online_at="127.1.0.3:7400 (boot 77)"))
    assert (verdict.scenario, verdict.action, verdict.code) == (None, "refuse", "identity.clone")
    assert "127.1.0.3:7400" in verdict.reason


def test_a_definition_with_a_replaced_id_belongs_to_the_host_with_that_id() -> None:
    assert check_identity("other", LOCAL, RENEWED).action == "replace"
    assert check_identity("old", LOCAL, RENEWED).code == check_identity("new", LOCAL, RENEWED).code == "identity.clone"


def test_a_new_id_that_belongs_to_another_node_is_a_clone() -> None:
    verdict = check_identity("new", LOCAL, LOCAL, evidence=CloneEvidence(id_owner="n2 (2)"))
    assert (verdict.action, verdict.code) == ("refuse", "identity.clone")
    assert "n2 (2)" in verdict.reason


def test_a_clone_elsewhere_does_not_stop_the_clean_up_of_an_undefined_node() -> None:
    assert check_identity("old", LOCAL, None, evidence=CloneEvidence(online_at="x")).scenario == 2


@pytest.mark.parametrize(
    ("original", "local_id", "global_id", "scenario"),
    [
        ("new", "old", "old", 3),  # only the pending record is written
        ("new", "old", "new", 3),  # the global id is replaced, the local one is not
        ("new", "new", "new", 1),  # only the pending record remains
        ("old", "old", "old", 1),  # the old hardware was restored
        ("old", "old", "new", 3),  # it was restored after the global id was replaced
        ("third", "old", "old", 3),  # the hardware was replaced once more
        ("third", "old", "new", 3),
        ("new", "old", "third", None),  # another host changed the global id
    ],
)
def test_an_interrupted_replacement_is_completed(original: str, local_id: str, global_id: str, scenario: int) -> None:
    local = StoredIdentity("c" * 32, 3, "d" * 32, local_id)
    global_copy = StoredIdentity("c" * 32, 3, "d" * 32, global_id)
    assert check_identity(original, local, global_copy, replacement=Replacement("old", "new")).scenario == scenario


def test_a_replacement_does_not_hide_another_definition() -> None:
    global_copy = StoredIdentity("c" * 32, 3, "f" * 32, "new")
    assert check_identity("new", LOCAL, global_copy, replacement=Replacement("old", "new")).scenario == 4


def test_without_a_local_copy_the_reason_advises_a_new_define() -> None:
    assert "define it again" in check_identity("old", None, None, evidence=CloneEvidence(id_owner="n3 (3)")).reason
