"""A reload names a file in `conf.d` that no longer sets anything, and the settings that go with it."""

from collections.abc import Callable

import pytest
from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

SETTINGS = "node: {labels: {role: web}}\nlog: {level: debug}\n"


def test_a_reload_names_an_emptied_drop_in_and_its_settings(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(labels={1: {"site": "a"}})[1]
    drop_in = node.state.parent / "conf.d" / "web.yaml"
    drop_in.parent.mkdir()

    def reload(*, plan: bool = False) -> list[str]:
        return list(node.call("dcm", "reload", plan=plan, timeout=60)["warnings"])

    for text in ("", "# log: {level: debug}\n", "log:\n", None):
        drop_in.write_text(SETTINGS)
        assert reload() == []
        if text is None:
            drop_in.unlink()
        else:
            drop_in.write_text(text)
        state = "was removed" if text is None else "is empty"
        assert (
            reload(plan=True) == reload() == [f"{drop_in} {state}, so these settings go: node.labels.role, log.level"]
        )
        assert reload() == []

    drop_in.write_text(SETTINGS)
    reload()
    drop_in.rename(drop_in.with_name("renamed.yaml"))
    assert reload() == []
