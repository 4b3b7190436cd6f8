"""The wheels of packages in the registry: their commit, their limits, their collection and how they are shown.

The class `Page` stands in for a class of packages, so no node has to unpack or run them.
"""

import asyncio
import importlib
import sys

import pytest
import yaml
from covey.components.management.cluster_file.history import contents
from covey.components.management.declared.apply import package_contents
from covey.components.management.declared.store import packages
from covey.components.management.declared.store.content_store import SIZES_PREFIX, ContentStore
from covey.components.records.declarations import Place
from covey.controllers.packages.manifest import Manifest, split_wheel
from covey.controllers.schema.content import MAX_CONTENT_BYTES, content_reference
from covey.errors import Failed, InvalidFile
from covey.testing import clock, cluster
from msgspec.structs import replace
from support.nodes.pages_plugin import install_pages

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]


class Package:
    """A manifest with its chunks. A wheel's bytes are its file name, padded to `size`."""

    def __init__(self, version, *libraries, name="site", size=100):
        wheels, self.chunks = [], {}
        for stem in (f"{name}-{version}", *libraries):
            wheel, chunks = split_wheel(f"{stem}-py3-none-any.whl", stem.encode().ljust(size))
            wheels.append(wheel)
            self.chunks |= chunks
        self.manifest = Manifest(name=name, version=str(version), source_digest="", wheels=tuple(wheels))


class Site:
    def __init__(self, node):
        self.node = node

    def stage(self, *data):
        self.node.call("resources", "content_stage", contents=list(data))

    def declare(self, name, reference, *, plan=False, **fields):
        entry = {"class": "Page", "values": {"Name": name, "Body": reference}, **fields}
        text = yaml.safe_dump({"covey": 1, "resources": {name: entry}})
        result = self.node.call("dcm", "cluster_apply", text=text, file="c.yaml", plan=plan, timeout=30)
        self.node.clock.advance("0.5s")
        return result

    def ship(self, package, **options):
        contents = package.chunks | {package.manifest.reference: package.manifest.encode()}
        self.stage(*(contents[each] for each in self.missing(contents)))
        return self.declare(package.manifest.name, package.manifest.reference, **options)

    def roll_back(self, version):
        self.node.call("dcm", "cluster_rollback", version=version, timeout=30)
        self.node.clock.advance("0.5s")

    def missing(self, references):
        return self.node.call("resources", "content_missing", references=list(references))

    def stored(self):
        items = self.node.call("registry", "ls", prefix=SIZES_PREFIX)["items"]
        return {item["key"].removeprefix(SIZES_PREFIX): item["mod_revision"] for item in items}

    def list_whole(self, versions):
        """Return the versions of the packages that have all their chunks in the registry."""
        stored = self.stored()
        return [int(each.manifest.version) for each in versions if each.chunks.keys() <= stored.keys()]

    def collect(self):
        self.node.clock.advance("11s")


@pytest.fixture
def pages(tmp_path, monkeypatch):
    install_pages(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("pages")
    del sys.modules["pages"]


@pytest.fixture
def site(pages, cluster, monkeypatch):
    monkeypatch.setattr(contents, "COLLECTION_SECONDS", 5.0)
    monkeypatch.setattr(Place, "may_have_package", property(lambda place: place.attribute == "Body"))
    monkeypatch.setattr(Place, "has_package", lambda place, _: place.may_have_package)
    node = cluster(controllers={"pages": {}})[1]
    node.clock.advance("1s")
    return Site(node)


def test_a_plan_and_a_diff_show_versions_and_equal_wheels_are_stored_once(site):
    first = Package(1, "six-1.0", "typing_inspect-1.0", size=MAX_CONTENT_BYTES + 1)
    second = Package(2, "six-1.0", "typing_inspect-2.0", size=MAX_CONTENT_BYTES + 1)
    shown = [
        {"site": f"1 ({first.manifest.reference[7:15]})", "six": "1.0", "typing-inspect": "1.0"},
        {"site": f"2 ({second.manifest.reference[7:15]})", "six": "1.0", "typing-inspect": "2.0"},
    ]
    assert site.ship(first, plan=True)["changes"][0]["after"]["values"]["Body"] == shown[0]
    assert not site.stored()
    site.ship(first)
    before = site.stored()
    assert before.keys() == {*first.chunks, first.manifest.reference}
    site.ship(second)
    site.collect()
    assert site.stored().items() > before.items()
    (change,) = site.node.call("dcm", "cluster_diff", old=1)["changes"]
    assert [change[side]["values"]["Body"] for side in ("before", "after")] == shown


def test_an_incomplete_or_false_package_is_refused(site):
    package = Package(1, "six-1.0")
    site.stage(b"text", package.manifest.encode())
    with pytest.raises(InvalidFile, match="is not a package"):
        site.declare("site", content_reference(b"text"))
    with pytest.raises(InvalidFile, match="does not have the wheels of site 1"):
        site.declare("site", package.manifest.reference)
    package.manifest = replace(package.manifest, wheels=(replace(package.manifest.wheels[0], size=1),))
    with pytest.raises(InvalidFile, match="wrong size"):
        site.ship(package)
    assert not site.stored()


def test_the_limits_count_equal_wheels_once_and_no_earlier_version(site, monkeypatch):
    monkeypatch.setattr(package_contents, "MAX_PACKAGE_BYTES", 200)
    monkeypatch.setattr(package_contents, "MAX_DECLARED_BYTES", 300)
    with pytest.raises(InvalidFile, match="the wheels of site 1 have"):
        site.ship(Package(1, "six-1.0", "attrs-1.0"))
    site.ship(Package(1, "six-1.0"))
    site.ship(Package(1, "six-1.0", name="other"))
    site.ship(Package(2, "six-1.0"))
    with pytest.raises(InvalidFile, match="the wheels of all packages would have"):
        site.ship(Package(3, "six-2.0"))


def test_wheels_leave_a_part_of_the_quota_to_other_keys(site):
    site.node.call("dcm", "registry_quota", quota_bytes=2**20)
    with pytest.raises(InvalidFile, match="of the registry's quota"):
        site.ship(Package(1, "six-1.0", "attrs-1.0", size=210_000))
    assert not site.stored()
    site.ship(Package(1, "six-1.0", size=210_000))


def test_only_the_last_three_versions_keep_their_wheels(site):
    versions = [Package(number, "six-1.0") for number in range(1, 6)]
    for package in versions[:4]:
        site.ship(package)
    assert site.list_whole(versions) == [2, 3, 4]
    assert site.missing(versions[0].chunks)  # The node has not kept them staged either.
    with pytest.raises(InvalidFile, match="the wheels of site 1 are no longer kept"):
        site.roll_back(1)
    (change,) = site.node.call("dcm", "cluster_diff", old=1)["changes"]
    assert change["before"]["values"]["Body"]["site"].startswith("1 (")

    site.roll_back(2)
    site.ship(versions[4])
    site.collect()
    assert site.list_whole(versions) == [2, 4, 5]
    site.ship(versions[0])
    assert site.list_whole(versions) == [1, 2, 5]


def test_the_oldest_versions_give_way_when_all_wheels_are_too_large(site, monkeypatch):
    monkeypatch.setattr(packages, "MAX_KEPT_BYTES", 300)
    versions = [Package(1), Package(2), Package(3, name="other"), Package(4, name="other")]
    for package in versions:
        site.ship(package)
    assert site.list_whole(versions) == [2, 3, 4]


def test_a_halted_rollout_keeps_the_version_that_the_node_runs(pages, site, monkeypatch):
    def refuse(*_):
        raise Failed("the version is broken")

    versions = [Package(number) for number in range(1, 7)]
    site.ship(versions[0])
    with monkeypatch.context() as patch:
        patch.setattr(pages.Pages, "set", refuse)
        for package in versions[1:5]:
            site.ship(package, rollout={"at_once": 1})
        site.collect()
    assert site.list_whole(versions) == [1, 3, 4, 5]
    site.ship(versions[5], rollout={"at_once": 1})
    site.collect()
    assert site.list_whole(versions) == [4, 5, 6]


def test_a_rollback_is_refused_if_its_wheels_are_collected_before_its_transaction(site, monkeypatch):
    versions = [Package(1), Package(2)]
    for package in versions:
        site.ship(package)
    check_quota = package_contents._check_quota

    async def stall(*arguments):
        monkeypatch.setattr(packages, "KEPT_VERSIONS", 1)
        await asyncio.sleep(11)
        await check_quota(*arguments)

    monkeypatch.setattr(package_contents, "_check_quota", stall)
    with pytest.raises(InvalidFile, match="no longer kept"):
        site.roll_back(1)
    assert site.list_whole(versions) == [2]


def test_the_chunks_of_an_interrupted_apply_are_collected(site, monkeypatch):
    commit = ContentStore.commit

    async def fail_halfway(self, references):
        await commit(self, references[:2])
        raise Failed("interrupted")

    monkeypatch.setattr(ContentStore, "commit", fail_halfway)
    with pytest.raises(Failed, match="interrupted"):
        site.ship(Package(1, "six-1.0"))
    assert site.stored()
    site.collect()
    assert not site.stored()
