"""A node that is in no cluster says how it gets into one."""

from unittest.mock import Mock

import pytest
from covey.components.dcm.definitions import Clusters
from covey.components.dcm.node.state import LocalNode
from covey.errors import NotDefined


@pytest.mark.parametrize(
    ("section", "advice"),
    [(None, "cluster define"), (Mock(enrol=False), "cluster define"), (Mock(enrol=True), "wait-for ready")],
)
def test_only_a_node_that_does_not_enrol_advises_a_define(section: Mock | None, advice: str) -> None:
    node = Mock(replica=None, clusters=Clusters())
    node.settings.config.cluster = section
    with pytest.raises(NotDefined) as caught:
        LocalNode.require_replica(node)
    assert advice in caught.value.hint
