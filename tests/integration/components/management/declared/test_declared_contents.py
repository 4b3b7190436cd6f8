"""Declared contents and what a controller learns about its cluster, on in-process nodes with a virtual clock."""

import asyncio
import base64
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
import yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.cluster_file.history import contents
from covey.components.management.declared.store.content_store import DATA_PREFIX, SIZES_PREFIX, ContentStore
from covey.components.sections import versions
from covey.controllers.schema.content import MAX_CONTENT_BYTES
from covey.errors import BadAttribute, Failed, InvalidFile, QuotaExceeded
from covey.testing import FakeNode, check_controller, clock, cluster
from support.nodes.pages_plugin import install_pages

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]


@pytest.fixture
def pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    install_pages(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(contents, "COLLECTION_SECONDS", 5.0)
    yield importlib.import_module("pages")
    del sys.modules["pages"]


@pytest.fixture
def node(pages: Any, cluster: Start) -> HostedNode:
    node = cluster(controllers={"pages": {}})[1]
    node.clock.advance("1s")
    return node


def page(body: Any, name: str = "home", **values: Any) -> dict[str, Any]:
    return {name: {"class": "Page", "values": {"Name": name, "Body": body, **values}}}


def apply(node: HostedNode, entries: dict[str, Any], **options: Any) -> dict[str, Any]:
    text = yaml.safe_dump({"covey": 1, "resources": entries}, sort_keys=False)
    result = node.call("dcm", "cluster_apply", text=text, file="c.yaml", **options)
    node.clock.advance("0.5s")
    return result


def stored(node: HostedNode) -> set[str]:
    return {
        item["key"].removeprefix(SIZES_PREFIX) for item in node.call("registry", "ls", prefix=SIZES_PREFIX)["items"]
    }


def reference(text: str) -> str:
    return covey.content_reference(text.encode())


def test_text_is_stored_once_and_shown_in_plans_and_diffs(node: HostedNode) -> None:
    entries = page("one\n") | page("one\n", "copy")
    assert apply(node, entries, plan=True)["changes"][0]["after"]["values"]["Body"] == "one\n"
    assert not stored(node)
    apply(node, entries)
    assert stored(node) == {reference("one\n")}
    assert (node.state / "home.page").read_text() == "one\n"
    assert not apply(node, page(reference("one\n")))["changed"]
    apply(node, page("two\n"))
    (change,) = node.call("dcm", "cluster_diff", old=1)["changes"]
    assert [change[side]["values"]["Body"] for side in ("before", "after")] == ["one\n", "two\n"]
    node.call("dcm", "cluster_rollback", version=1)
    node.clock.advance("1s")
    assert (node.state / "home.page").read_text() == "one\n"


def test_bad_contents_are_refused_at_their_line(node: HostedNode) -> None:
    for body, message in [
        (7, "write text"),
        ("x" * (MAX_CONTENT_BYTES + 1), "larger than 256 KiB"),
        (reference("never stored"), "does not have the content"),
        ({"source": "a"}, "only `covey cluster apply` reads"),
    ]:
        with pytest.raises(InvalidFile) as caught:
            apply(node, page(body))
        (finding,) = caught.value.details["findings"]
        assert finding["line"] in (7, 8)
        assert message in finding["message"]
    with pytest.raises(BadAttribute, match="text can only be in a cluster file"):
        node.call("resources", "define", cls="Page", values={"Name": "a", "Body": "text"}, as_text=True)


def test_a_content_that_looks_secret_is_warned_about(node: HostedNode) -> None:
    def warnings(entries: dict[str, Any]) -> str:
        return " ".join(apply(node, entries, plan=True)["warnings"])

    assert "its Mode suggests a secret" in warnings(page("a", Mode="0640"))
    assert "private key" in warnings(page("-----BEGIN EC PRIVATE KEY-----"))
    assert "can read" not in warnings(page("a", Mode="0644"))
    assert "can read" not in warnings(page("a", Mode="0600", Password={"file": "/missing"}))


def test_a_full_quota_changes_no_settings(node: HostedNode) -> None:
    node.call("dcm", "registry_quota", quota_bytes=2**20)
    with pytest.raises(QuotaExceeded, match="no room for the new contents"):
        apply(node, {name: page(name * MAX_CONTENT_BYTES, name)[name] for name in "abc"})
    assert "resources" not in node.call("dcm", "cluster_dump")


def test_a_content_is_collected_once_no_version_refers_to_it(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "MAX_VERSIONS", 2)
    for text in "abc":
        apply(node, page(text))
    node.clock.advance("11s")
    assert stored(node) == {reference("b"), reference("c")}
    assert len(node.call("registry", "ls", prefix=DATA_PREFIX)["items"]) == 2


def test_a_content_stays_while_a_halted_rollout_refers_to_it(
    pages: Any, node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise Failed("the page is broken")

    monkeypatch.setattr(versions, "MAX_VERSIONS", 2)
    apply(node, page("a"))
    monkeypatch.setattr(pages.Pages, "set", refuse)
    for text in "bc":
        apply(node, {"home": page(text)["home"] | {"rollout": {"at_once": 1}}})
    node.clock.advance("11s")
    assert reference("a") in stored(node)


def test_an_apply_stores_a_content_again_that_was_collected_meanwhile(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, calls = ContentStore.commit, []

    async def stall_once(self: ContentStore, references: list[str]) -> None:
        await commit(self, references)
        calls.append(references)
        await asyncio.sleep(11 if len(calls) == 1 else 0)

    monkeypatch.setattr(ContentStore, "commit", stall_once)
    apply(node, page("a"), timeout=30)
    assert len(calls) == 2
    assert stored(node) == {reference("a")}


def test_a_damaged_content_is_not_returned(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("covey.components.management.declared.store.content_store.base64.b64encode", _encode_damaged)
        apply(node, page("good"))
    with pytest.raises(Failed, match="does not match its digest"):
        node.call("resources", "content", reference=reference("good"))
    assert not (node.state / "home.page").exists()


def _encode_damaged(data: bytes, encode: Callable[[bytes], bytes] = base64.b64encode) -> bytes:
    return encode(b"evil" if data == b"good" else data)


def test_a_controller_follows_its_declarations_and_the_members(pages: Any, cluster: Start) -> None:
    nodes = cluster(3, controllers={"pages": {}})
    nodes[1].clock.advance("1s")
    controller = pages.instances["n1"]

    def call(method: Callable[..., Any], *arguments: Any) -> Any:
        return nodes[1].run(asyncio.to_thread(method, *arguments))

    for node in nodes:
        (node.state / "target.page").touch()
    entries = page("a") | page("b", "other")
    entries["home"]["per_node"] = {"n1": {"Body": "mine"}}
    entries["home"]["on_change"] = [{"class": "Page", "key": "target", "action": "Touch"}]
    entries["other"]["nodes"] = ["n2"]
    apply(nodes[1], entries)
    nodes[1].clock.advance("2s")
    declared = [("home", {"Body": reference("mine")}), ("target", {})]
    assert [(each.key["Name"], each.attributes) for each in controller.seen] == declared

    assert all(each.online for each in call(controller.node.members))
    nodes[1].clock.advance("1s")
    nodes[3].call("dcm", "node_offline")
    nodes[1].clock.advance("2s")
    members = call(controller.node.members)
    assert [(each.name, each.online) for each in members] == [("n1", True), ("n2", True), ("n3", False)]
    assert all(each.address.startswith("127.") and "/" not in each.address for each in members)

    apply(nodes[1], {}, prune=True)
    nodes[1].clock.advance("2s")
    assert controller.seen == []


def test_a_fake_node_supplies_declarations_and_contents(pages: Any, tmp_path: Path) -> None:
    fake = FakeNode(state=str(tmp_path))
    fake.declare("Page", key={"Name": "home"}, Body=fake.store("hello"))
    (tmp_path / "home.page").write_bytes(fake.content(reference("hello")))
    (found,) = check_controller(pages.Pages, node=fake)
    assert found["attributes"]["Body"] == reference("hello")


def test_without_quorum_the_members_are_unknown_and_the_declarations_remain(
    pages: Any, node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply(node, page("a"))
    own = pages.instances["n1"].node
    monkeypatch.setattr("covey.components.dcm.status.rows.PHASES_WITH_PRIMARY", ())
    with pytest.raises(covey.Retry, match="no quorum"):
        node.run(asyncio.to_thread(own.members))
    assert [each.key for each in node.run(asyncio.to_thread(own.declared, "Page"))] == [{"Name": "home"}]
