"""When an apply builds a package, and for which node. The node and the build are fakes."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.interfaces.health import NodeStatus
from covey.components.operations.packages import builder
from covey.components.operations.packages.dumped import Built
from covey.components.operations.packages.origins import read_requirement
from covey.components.operations.sources import Sources
from covey.controllers.packages.manifest import Manifest, Wheel
from covey.controllers.packages.platform import Platform
from covey.controllers.schema.classes import Attribute, ClassDescription
from covey.errors import Denied, Failed

PLATFORMS = {
    1: Platform(["py3-none-old", "py3-none-new"], {}, {}),
    2: Platform(["py3-none-old"], {}, {}),
    3: Platform(["py3-none-other"], {}, {}),
}


def manifest_for(digest, tag):
    return Manifest(name="demo", version="1", source_digest=digest, wheels=(Wheel(f"demo-1-{tag}.whl", 0, "", ()),))


@pytest.fixture
def build(monkeypatch):
    build = AsyncMock(
        side_effect=lambda origin, platform, *_: Built(manifest_for(origin.digest, platform.tags[-1]), {})
    )
    monkeypatch.setattr(builder, "build_package", build)
    return build


def fake_operation(stored=None, *, is_admin=True, controller="plugin"):
    attributes = (Attribute(name="Package", type="content", kind="persistent"),)
    description = ClassDescription(name="Plugin", version=1, controller=controller, key=(), attributes=attributes)
    entries = {"a": {"class": "Plugin", "values": {"Package": stored.reference}}} if stored else {}
    nodes = [NodeStatus(n, f"n{n}", "", "", "online", [], 0, "", labels={"rack": str(n // 3)}) for n in PLATFORMS]

    def dcm(node=1, **_):
        return SimpleNamespace(
            platform=AsyncMock(return_value=PLATFORMS[node]),
            node_ls=AsyncMock(return_value=nodes),
            cluster_dump=AsyncMock(return_value={"resources": entries}),
            package_permit=AsyncMock(side_effect=None if is_admin else Denied("no")),
        )

    resources = AsyncMock()
    resources.class_.return_value = Mock(to_description=lambda: description)
    resources.content.return_value = stored and stored.encode()
    resources.content_missing.return_value = []
    bus = SimpleNamespace(node=SimpleNamespace(name="n1"))
    return Mock(dcm=dcm, resources=lambda: resources, bus=bus, pausing_timeout=nullcontext)


def declare(**nodes):
    values = "{Package: {requirement: demo}}"
    lines = [f"  {name}: {{class: Plugin, nodes: {each}, values: {values}}}" for name, each in nodes.items()]
    return Sources("\n".join(["resources:", *lines]), "-")


async def send(sources, operation):
    return list((await sources.send(operation)).get("sources", {}).values())


async def test_one_origin_is_built_once_for_each_platform(build):
    sources = declare(a="{rack: 0}", b="[n1]", c="[n3]")
    planned = await send(sources, fake_operation())
    assert await send(sources, fake_operation()) == planned
    assert [call.args[1] for call in build.call_args_list] == [PLATFORMS[2], PLATFORMS[3]]
    assert planned[0] == planned[1] != planned[2]


async def test_a_stored_package_is_not_built_again_and_needs_no_admin(build):
    stored = manifest_for(read_requirement("demo").digest, "py3-none-old")
    sent = await send(declare(a="[n1, n3]", renamed="[n2]"), fake_operation(stored, is_admin=False))
    assert [each.reference for each in sent] == [stored.reference] * 2
    assert not build.called


async def test_a_stored_package_that_fits_none_of_its_nodes_is_built_again(build):
    stored = manifest_for(read_requirement("demo").digest, "py3-none-old")
    [sent] = await send(declare(a="[n3]"), fake_operation(stored))
    assert sent.reference == manifest_for(stored.source_digest, "py3-none-other").reference


async def test_an_operator_is_refused_before_the_build(build):
    with pytest.raises(Denied, match="only an admin"):
        await send(declare(a="[n1]"), fake_operation(is_admin=False))
    assert not build.called


async def test_a_failed_build_is_not_repeated_for_another_declaration(build):
    build.side_effect = Failed("no compiler", "install one")
    sent = await send(declare(a="[n1]", b="[n1]"), fake_operation())
    assert [(each.problem, each.hint) for each in sent] == [("no compiler", "install one")] * 2
    assert build.call_count == 1


async def test_another_controllers_class_of_the_same_name_is_left_alone(build):
    assert await send(declare(a="[n1]"), fake_operation(controller="wordpress")) == []
    assert not build.called
