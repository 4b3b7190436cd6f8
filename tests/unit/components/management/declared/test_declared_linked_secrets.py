"""A secret without `rollout:` shares that of a declaration to which `after` links it."""

from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.model.linked_secrets import with_shared_rollouts

SECRET = {"Variables": {"key": {"file": "/etc/key"}}}
POLICY = RolloutPolicy(at_once=1, check=("probe",), timeout="5s")
SHARED = RolloutPolicy(at_once=1, timeout="5s")


def policies(*chain):
    """Return the policies of some declarations, of which each comes after the one before it."""
    declarations = {
        str(number): Declaration(cls="File", after=(str(number - 1),), **({"values": {}} | keys))
        for number, keys in enumerate(chain)
    }
    return [each.rollout for each in with_shared_rollouts(declarations).values()]


def test_the_secrets_before_a_declaration_share_its_rollout_without_the_check():
    assert policies({"values": SECRET}, {"per_node": {"n1": SECRET}}, {"rollout": POLICY}) == [SHARED, SHARED, POLICY]


def test_a_secret_after_a_declaration_shares_its_rollout_only_if_that_has_a_secret_too():
    assert policies({"values": SECRET, "rollout": POLICY}, {"values": SECRET}) == [POLICY, SHARED]
    assert policies({"rollout": POLICY}, {"values": SECRET}) == [POLICY, None]


def test_other_declarations_keep_their_policies():
    own = RolloutPolicy(at_once="all")
    assert policies({"values": SECRET, "rollout": own}, {"rollout": POLICY}) == [own, POLICY]
    assert policies({"values": SECRET}, {}, {"rollout": POLICY}) == [None, None, POLICY]
    assert policies({"values": SECRET}, {"values": SECRET}) == [None, None]
