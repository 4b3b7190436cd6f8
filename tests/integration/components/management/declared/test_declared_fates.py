"""A plan's row has the fate of its resource, whatever else its note has to say."""

import pytest
import yaml
from covey.testing import clock, cluster
from support.declared.stores import site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def plan(site, resources):
    text = yaml.safe_dump({"covey": 1, "resources": resources})
    return site.node.call("dcm", "cluster_apply", text=text, prune=True, plan=True)


def test_a_deleted_resource_returns_from_its_copy_although_its_secret_file_is_missing(site):
    secret = site.root / "password"
    secret.write_text("secret")
    secret.chmod(0o600)
    entries = site.entries("new", classes=["Account"])
    entries["Account-new"]["values"]["Password"] = {"file": str(secret)}
    site.apply(entries)
    site.objects["Account"]["new"]["mail"] = "unread"
    site.apply({})
    moved = secret.rename(site.root / "moved")

    planned = plan(site, entries)
    (row,) = planned["node_changes"]
    assert not row.get("is_irreversible")
    assert not any("created anew" in warning for warning in planned.get("warnings", ()))
    assert row["fate"]["outcome"] == "restore"
    assert "returns from its saved copy" in row["note"]
    assert "will fail" in row["note"]

    site.apply(entries)
    moved.rename(secret)
    site.apply(entries)
    assert site.objects["Account"]["new"]["mail"] == "unread"
