"""The warning about a secret that changes without a turn, although a declaration with `rollout:` builds on it."""

from covey.components.declared.apply.parsing import as_declarations
from covey.components.declared.apply.resource_checks import find_problems

SECRET = {"Variables": {"key": {"file": "/etc/key"}}}


def warnings(key, certificate, changed=("key", "certificate")):
    entries = {
        "key": {"class": "File", "values": {}, **key},
        "certificate": {"class": "File", "values": {}, "after": ["key"], **certificate},
    }
    problems = find_problems(as_declarations(entries), changed, {}, [], ["n1"])
    return [each.path[1:] for each in problems if each.severity == "warning"]


def test_a_secret_without_a_rollout_before_a_declaration_with_one_gives_a_warning():
    expected = [("certificate", "after", 0)]
    assert warnings({"values": SECRET}, {"rollout": {}}) == expected
    assert warnings({"per_node": {"n1": SECRET}}, {"rollout": {}}, changed=["key"]) == expected


def test_other_pairs_and_unchanged_ones_give_none():
    assert warnings({"values": SECRET, "rollout": {}}, {"rollout": {}}) == []
    assert warnings({"values": SECRET}, {}) == []
    assert warnings({}, {"rollout": {}}) == []
    assert warnings({"values": SECRET}, {"rollout": {}}, changed=[]) == []
