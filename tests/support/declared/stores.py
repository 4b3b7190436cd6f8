"""One node with files, a restorable plugin and a cluster-scoped one, whose objects are in memory."""

import importlib
import json
import sys

import pytest
import yaml

from support.nodes.fake_packages import put_package

PLUGIN = """
import covey
import pydantic

objects = {"Account": {}, "Bucket": {}}
backends = {"first": objects, "second": {"Account": {}, "Bucket": {}}}
copies = {}
limits = {"Name": {}, "Content": {}}


class Options(pydantic.BaseModel):
    backend: str = "first"
    token: covey.Secret | None = None


class Buckets(covey.Controller):
    cls = "Bucket"
    scope = "cluster"
    options: Options

    @property
    def objects(self):
        return backends[self.options.backend][self.cls]

    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        attributes = {"Name": text | limits["Name"], "Content": text | {"writable": True} | limits["Content"]}
        attributes["Password"] = text | {"writable": True, "sensitive": True, "optional": True}
        version = 1 + sum(map(bool, limits.values()))
        described = {"version": version, "scope": self.scope, "key": ["Name"], "attributes": attributes}
        return {"covey": 5, "classes": {self.cls: described}}

    async def discover(self):
        items = self.objects.items()
        return [covey.Found(self.cls, key={"Name": name}, Content=each["Content"]) for name, each in items]

    async def define(self, resource, values):
        self.objects[resource.key["Name"]] = dict(values)

    async def set(self, resource, values):
        self.objects[resource.key["Name"]].update(values)

    async def undefine(self, resource):
        self.objects.pop(resource.key["Name"], None)


class Accounts(Buckets, covey.Restorable):
    cls = "Account"
    scope = "node"

    async def save(self, resource, point):
        copies[resource.key["Name"], point] = dict(self.objects.get(resource.key["Name"], {}))

    async def has_removal_copy(self, resource):
        return bool(copies.get((resource.key["Name"], "removal")))

    async def restore(self, resource, point):
        if copy := copies[resource.key["Name"], point]:
            await self.define(resource, copy)
            return {"Content": copy["Content"]}
        await self.undefine(resource)
"""

CLASSES = ("File", "Account", "Bucket")


class Site:
    """One node, on which each class has a resource `found`. Lists are in the order of `CLASSES`."""

    def __init__(self, cluster, root):
        self.root = root
        self.plugin = importlib.import_module("stores")
        self.objects = self.plugin.objects
        (root / "found").write_text("theirs")
        for by_name in self.objects.values():
            by_name["found"] = {"Content": "theirs"}
        self.node = cluster(1, controllers={"file": {}, "accounts": {}, "buckets": {}}, labels={})[1]
        self.node.clock.advance("2s")
        self.first = self.apply(self.entries("other", classes=["File"]))["current_version"]

    def entries(self, name, content="ours", classes=CLASSES, **keys):
        entries = {}
        for cls in classes:
            key = {"Path": str(self.root / name)} if cls == "File" else {"Name": name}
            entries[f"{cls}-{name}"] = {"class": cls, "values": key | {"Content": content}, **keys}
        return entries

    def run(self, method, **arguments):
        """Confirm the removal of everything that is released, whatever the plan decides, and return the result."""
        rows = self.node.call("dcm", method, plan=True, **arguments)["node_changes"]
        released = [(row["class"], row["key"], row["nodes"][0]) for row in rows if row["action"] == "release"]
        result = self.node.call("dcm", method, undefine=released, **arguments)
        self.node.clock.advance("6s")
        return result

    def apply(self, resources):
        return self.run("cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), prune=True)

    def roll_back(self, version):
        return self.run("cluster_rollback", version=version)

    def set_options(self, **options):
        """Give both plugins other options in the node file."""
        file = self.node.state.with_suffix(".yaml")
        settings = json.loads(file.read_text())
        for name in ("accounts", "buckets"):
            settings["controllers"][name] = {"options": options}
        file.write_text(json.dumps(settings))
        self.node.call("dcm", "reload", timeout=60)
        self.node.clock.advance("6s")

    def contents(self, name):
        path = self.root / name
        others = [by_name.get(name, {}).get("Content") for by_name in self.objects.values()]
        return [path.read_text() if path.exists() else None, *others]


@pytest.fixture
def site(cluster, tmp_path, monkeypatch):
    controllers = {"accounts": "stores:Accounts", "buckets": "stores:Buckets"}
    put_package(tmp_path, "covey-stores", {"stores/__init__.py": PLUGIN}, controllers)
    monkeypatch.syspath_prepend(tmp_path)
    yield Site(cluster, tmp_path)
    del sys.modules["stores"]


def column(result, name, field="removal"):
    rows = {row["name"]: row for row in result["node_changes"]}
    return [rows.get(f"{cls}-{name}", {}).get(field) for cls in CLASSES]
