"""What `--wait` tells one owner about a rollout in which others have failed."""

from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.rollouts.state import Change, Failure, Node, Progress, Rollout
from covey.components.management.declared.rollouts.status import describe_rollout
from covey.components.operations.rollouts import explain_failure


def test_each_owner_is_told_its_own_failure_or_that_it_is_unfinished():
    changes = {name: Change(parked=Failure("id1", name, "it is bad"), owner=name) for name in ("web", "db")}
    changes["mail"] = Change(owner="mail")
    wanted = dict.fromkeys(changes, Declaration(cls="Note", values={}))
    rollout = Rollout(wanted, changes, Progress(state="waiting", unproved=tuple(changes)))
    status = describe_rollout(rollout, [Node("id1", "n1", is_online=False)], revision=0)
    for owner in ("web", "db"):
        message, hint = explain_failure(status, {owner}, owner)
        assert message == f"the rollout has failed on n1: resources/{owner}: it is bad"
        assert f"rollback --owner {owner}" in hint
    message, hint = explain_failure(status, {"mail"}, "mail")
    assert message == "the rollout of mail is unfinished"
    assert "rollback" not in hint
