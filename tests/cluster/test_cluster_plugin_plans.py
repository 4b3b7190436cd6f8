"""What a plan learns from the code of a shipped plugin, and what it refuses.

The tests share a cluster that runs the plugin `s3` on its second node. The first node plans.
"""

import itertools
import os
import pwd
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from covey.controllers.packages.manifest import Need
from covey.errors import InvalidFile
from covey.testing import Cluster
from support.nodes.as_other_user import call_as
from support.nodes.fake_components import source
from support.nodes.fake_packages import put_package
from support.packages import make_manifest, make_wheel

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.xdist_group("plugin_plans")]

CODE = """
import os, sys, time
import covey, pydantic

if {imports!r} and sys.argv[0].endswith("inspector.py"):
    with open({imports!r}, "a") as log:
        log.write("{version}\\n")
{prelude}

class Options(pydantic.BaseModel, extra="forbid"):
    {options}

class Controller(covey.Controller):
    description = "classes.yaml"
    options: Options

    def __init__(self):
        self.found = {{}}

    def discover(self):
        return [covey.Found(cls, key={{"Name": name}}, **values) for (cls, name), values in self.found.items()]

    def set(self, resource, values):
        self.found.setdefault((resource.class_name, resource.key["Name"]), {{}}).update(values)

    define = set

    @covey.action({first!r}, {action!r})
    def act(self, resource):
        pass

    @covey.action({first!r}, "Fill")
    def fill(self, resource):
        pass
"""

DESCRIBING = """
import covey, pydantic

class Options(pydantic.BaseModel):
    region: str

class Controller(covey.Controller):
    options: Options

    def describe(self):
        return {{"covey": 4, "controller": "dyn", "classes": {classes}}}

    def discover(self):
        return []

    def set(self, resource, values):
        pass

    define = set
"""

SECTION = """
import pydantic

class Greeting(pydantic.BaseModel):
    text: str

class Greetings(covey.Section):
    name, entry, prefix = "greetings", Greeting, "/greetings/"

@covey.hookimpl
def covey_component():
    return covey.Component("greeter", "For tests.", "greeter:main", {"section.greetings": ("registry.writes",)})

async def main(context):
    async with Greetings().serve(context):
        await asyncio.Event().wait()
"""

OPTIONS = {"s3": {"options": {"region": "north"}}}


def describe(attribute: str, action: str = "Empty") -> dict:
    text = {"type": "string", "kind": "persistent"}
    attributes = {"Name": text, attribute: text | {"writable": True, "optional": True}}
    return {"version": 1, "key": ["Name"], "attributes": attributes, "actions": {action: {}, "Fill": {}}}


def write_modules(name: str, cls: str, attribute: str = "Colour", **parts: str) -> dict[str, str]:
    """Return the files of a controller. `parts` fill in `CODE`."""
    parts = {"options": "region: str = ''", "prelude": "", "action": "Empty", "imports": "", "version": ""} | parts
    description = {"covey": 4, "controller": name, "classes": {cls: describe(attribute, parts["action"])}}
    return {
        f"covey_{name}/__init__.py": CODE.format(first=cls, **parts),
        f"covey_{name}/classes.yaml": yaml.safe_dump(description),
    }


def plugin(reference: str, name: str = "s3", nodes=("n2",)) -> dict:
    return {"class": "Plugin", "values": {"Name": name, "Package": reference}, "nodes": list(nodes)}


def resource(cls: str = "Bucket", **values) -> dict:
    return {"class": cls, "values": {"Name": "logs", **values}}


class Site:
    """A cluster, and the packages that are staged on its first node."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.node = cluster[1]
        self.directory = directory
        self.imports = directory / "imports"
        self.first = ""
        self._versions = itertools.count(1)

    def stage(self, name="s3", cls="Bucket", attribute="Colour", *, package="", groups=None, needs=(), **parts) -> str:
        """Stage a new version of a controller, and return its reference."""
        version = f"{next(self._versions)}.0"
        tag = parts.pop("tag", "py3-none-any")
        files = write_modules(name, cls, attribute, imports=str(self.imports), version=version, **parts)
        groups = {"covey.controllers": {name: f"covey_{name}:Controller"}} | (groups or {})
        wheel = make_wheel(self.directory, package or f"covey-{name}", version, files, entry_points=groups, tag=tag)
        return self.stage_wheel(wheel, needs)

    def stage_wheel(self, wheel: Path, needs=()) -> str:
        manifest, contents = make_manifest(wheel, needs=needs)
        self.node.call("resources", "content_stage", contents=list(contents.values()))
        return manifest.reference

    def plan(self, resources: dict | None, *, prune=False, **sections) -> dict:
        text = write_file(resources, **sections)
        return self.node.call("dcm", "cluster_apply", text=text, file="c.yaml", plan=True, prune=prune, timeout=60)

    def refusal(self, resources: dict | None, **arguments) -> str:
        with pytest.raises(InvalidFile) as raised:
            self.plan(resources, **arguments)
        return raised.value.message

    def apply(self, resources: dict | None, **sections) -> int:
        """Apply a file, wait for its rollout, and return the new version of the settings."""
        file = self.directory / "cluster.yaml"
        file.write_text(write_file(resources, **sections))
        applied = self.node.covey("cluster", "apply", str(file), "--yes", "--wait", "-o", "json")
        assert applied.code == 0, applied.out + applied.err
        return applied.data["current_version"]

    def read(self, cls: str) -> list[dict]:
        return [row["attributes"] for row in self.node.call("resources", "ls", cls=cls)["items"]]


def write_file(resources: dict | None, **sections) -> str:
    return yaml.safe_dump({"covey": 1, **sections} | ({} if resources is None else {"resources": resources}))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("packages")
    put_package(directory / "site", "covey-pages", write_modules("pages", "Page"), {"pages": "covey_pages:Controller"})
    with closing(Cluster(2, isolation="process", environment={"PYTHONPATH": str(directory / "site")})) as cluster:
        cluster.folder.chmod(0o711)
        for node in cluster:
            node.file.write_text(
                node.file.read_text().replace("security: {", "security: {roles: {operator: [nobody]}, ")
            )
        cluster.up()
        site = Site(cluster, directory)
        site.first = site.stage()
        emptying = resource(Name="old") | {"on_change": [{"class": "Bucket", "key": "logs", "action": "Empty"}]}
        resources = {"s3": plugin(site.first), "logs": resource(Colour="red"), "old": emptying | {"after": ["logs"]}}
        conditions = {"red": {"class": "Bucket", "event": "Colour == 'red'"}}
        site.apply(resources, controllers=OPTIONS, conditions=conditions)
        yield site


def test_one_apply_brings_a_plugin_with_its_options_and_resources_and_imports_it_once(site: Site) -> None:
    assert {"Name": "logs", "Colour": "red"} in site.read("Bucket")
    assert site.imports.read_text().splitlines().count("1.0") == 1


def test_the_options_of_a_plugin_are_no_drift_on_a_node_that_it_is_not_declared_for(site: Site) -> None:
    status = site.node.call("dcm", "settings_status")
    assert "s3" in status["controllers"]
    assert status["not_installed"] == []


def test_a_declaration_without_nodes_concerns_the_nodes_that_get_the_plugin(site: Site) -> None:
    planned = site.plan({"dns": plugin(site.stage("dns", "Zone"), "dns"), "zone": resource("Zone")})
    assert [row["nodes"] for row in planned["node_changes"] if row["name"] == "zone"] == [["n2"]]


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ({"attribute": "Shade"}, "resources/logs does not fit covey-s3"),
        ({"action": "Drain"}, "resources/old does not fit covey-s3"),
        ({"cls": "Pail"}, "has no class Bucket, which resources/logs needs"),
        ({"options": "zone: str = ''"}, "the options in controllers/s3 do not fit covey-s3"),
        ({"options": "region: covey.Secret"}, "the options in controllers/s3 do not fit covey-s3"),
        ({"prelude": "import absent"}, "No module named 'absent'"),
        ({"prelude": "sys.exit('no licence')"}, "no licence"),
        ({"prelude": "os._exit(7)"}, "it ended the process with status 7"),
        ({"prelude": "time.sleep(600)"}, "it did not finish within 15 s"),
        ({"tag": "cp39-cp39-win_amd64"}, "on n2, covey_s3-"),
        ({"needs": [Need("pydantic", "<2", "covey-s3")]}, "on n2, covey-s3 requires pydantic<2"),
        ({"groups": {"covey": {"s3": "covey_s3"}}}, "install it with pip"),
        ({"name": "s4"}, "it has no controller or component 's3'"),
    ],
)
def test_an_unfit_version_is_refused(site: Site, parts: dict, expected: str) -> None:
    assert expected in site.refusal({"s3": plugin(site.stage(**parts))})


@pytest.mark.parametrize(
    ("name", "cls", "expected"),
    [
        ("file", "Sheet", "'file' is the name of a built-in plugin"),
        ("registry", "Sheet", "'registry' is the name of a built-in plugin"),
        ("pages", "Sheet", "the package covey-pages already has a plugin 'pages'"),
        ("other", "Host", "the class Host of covey-other already belongs to the controller 'host'"),
        ("other", "Page", "already belongs to the controller 'pages'"),
        ("other", "Bucket", "already belongs to the controller 's3'"),
        ("s3", "Bucket", "resources/s3 has a plugin 's3' of the package covey-s3"),
    ],
)
def test_a_name_or_class_of_another_package_is_refused(site: Site, name: str, cls: str, expected: str) -> None:
    reference = site.stage(name, cls, package="covey-other")
    assert expected in site.refusal({"other": plugin(reference, name, ["n1"])})


def test_a_condition_that_stops_fitting_is_a_warning(site: Site) -> None:
    planned = site.plan({"s3": plugin(site.stage(attribute="Shade")), "logs": resource(Shade="red")})
    assert any("the condition red does not fit" in warning for warning in planned["warnings"])


def test_options_are_validated_by_the_new_code_and_hold_no_secret(site: Site) -> None:
    resources = {"s3": plugin(site.stage(options="token: covey.Secret"))}
    assert "region" in site.refusal(resources, controllers=OPTIONS)
    refusal = site.refusal(resources, controllers={"s3": {"options": {"token": "hunter2"}}})
    assert "a secret must be stored in a separate file" in refusal
    assert "hunter2" not in refusal
    secret = site.directory / "token"
    secret.write_text("hunter2")
    secret.chmod(0o600)
    assert site.plan(resources, controllers={"s3": {"options": {"token": {"file": str(secret)}}}})["changed"]


def test_options_alone_are_validated_on_a_node_that_has_the_plugin(site: Site) -> None:
    assert "did you mean 'region'" in site.refusal(None, controllers={"s3": {"options": {"regio": "south"}}})
    assert site.plan(None, controllers={"s3": {"options": {"region": "south"}}})["changed"]
    assert site.plan(None, controllers={"s3": {"enabled": False}})["changed"]


def test_classes_may_depend_on_the_options_of_the_same_file(site: Site) -> None:
    classes = f"{{self.options.region: {describe('Colour') | {'actions': {}}!r}}}"
    files, groups = {"dyn.py": DESCRIBING.format(classes=classes)}, {"covey.controllers": {"dyn": "dyn:Controller"}}
    reference = site.stage_wheel(make_wheel(site.directory, "dyn", "1.0", files, entry_points=groups))
    resources = {"dyn": plugin(reference, "dyn"), "made": resource("Made")}
    assert site.plan(resources, controllers={"dyn": {"options": {"region": "Made"}}})["changed"]
    assert "no online node has a class 'Made'" in site.refusal(
        resources, controllers={"dyn": {"options": {"region": "X"}}}
    )


def test_a_plugin_cannot_leave_a_node_or_the_cluster_while_its_classes_are_needed(site: Site) -> None:
    assert "this removes the plugin s3" in site.refusal({"logs": resource(Colour="red")}, prune=True)
    assert site.plan({}, prune=True)["changed"]
    named = {"logs": resource(Colour="red") | {"nodes": ["n1"]}}
    assert "needs the class Bucket on n1, which would lack its plugin" in site.refusal(named)
    assert site.plan(named | {"s3": plugin(site.first, nodes=["n1", "n2"])})["changed"]


def test_a_plugin_needs_a_package(site: Site) -> None:
    assert "needs a Name and a Package" in site.refusal({"x": {"class": "Plugin", "values": {"Name": "x"}}})
    assert "{source: PATH}" in site.refusal({"x": plugin("./covey-x", "x")})
    assert "does not have the content" in site.refusal({"x": plugin("sha256:" + "0" * 64, "x")})


def test_a_failover_service_cannot_use_a_shipped_class(site: Site) -> None:
    def services(cls: str) -> dict:
        check = {"class": cls, "key": "logs", "start": "Fill", "stop": "Empty"}
        return {"web": {"nodes": ["n2"], "resources": [check], "fence": "none"}}

    assert "install the plugin with pip" in site.refusal(None, failover=services("Bucket"))
    site.apply({"page": resource("Page")})
    site.node.call("dcm", "cluster_apply", text=write_file(None, failover=services("Page")), timeout=60)
    assert "install the plugin with pip" in site.refusal({"pages": plugin(site.stage("pages", "Page"), "pages")})
    assert site.node.covey("failover", "undefine", "web", "--yes").code == 0


@pytest.mark.skipif(os.getuid() != 0, reason="calls as another user")
def test_an_operator_may_apply_only_unchanged_plugins(site: Site) -> None:
    def call(reference: str, *, plan: bool) -> tuple:
        text = write_file({"s3": plugin(reference), "logs": resource(Colour="red"), "new": resource(Name="new")})
        return "dcm", "cluster_apply", {"text": text, "plan": plan}

    reference = site.stage()
    imports = site.imports.read_text()
    calls = call(reference, plan=True), call(reference, plan=False), call(site.first, plan=False)
    planned, applied, unchanged = call_as(pwd.getpwnam("nobody").pw_uid, site.node.state, *calls)
    assert "requires the role admin" in planned["message"]
    assert "requires the role admin" in applied["message"]
    assert [change["name"] for change in unchanged["result"]["changes"]] == ["new"]
    assert site.imports.read_text() == imports


def test_a_rollback_over_a_renamed_attribute_uses_the_stored_description(site: Site) -> None:
    first = site.apply({"mail": plugin(site.stage("mail", "Box"), "mail"), "box": resource("Box", Colour="red")})
    site.apply({"mail": plugin(site.stage("mail", "Box", "Shade"), "mail"), "box": resource("Box", Shade="blue")})
    imports = site.imports.read_text()
    # This node has planned nothing, so it remembers no trial.
    result = site.cluster[2].covey("cluster", "rollback", str(first), "--yes", "--wait")
    assert result.code == 0, result.out + result.err
    assert site.read("Box") == [{"Name": "logs", "Colour": "red"}]
    assert site.imports.read_text() == imports


def test_a_shipped_component_plans_its_section_once_it_runs(site: Site) -> None:
    files, groups = {"greeter.py": "import asyncio, covey\n" + SECTION}, {"covey.components": {"greeter": "greeter"}}
    reference = site.stage_wheel(make_wheel(site.directory, "greeter", "1.0", files, entry_points=groups))
    resources, greetings = {"greeter": plugin(reference, "greeter", ["n1"])}, {"morning": {"text": "Hello"}}
    assert "apply the plugin without that section first" in site.refusal(resources, greetings=greetings)
    site.apply(resources)
    assert site.plan(resources, greetings=greetings)["changed"]


def test_a_component_that_cannot_be_imported_is_refused(site: Site) -> None:
    files, groups = {"covey_bad.py": source("bad", before="1 / 0")}, {"covey.components": {"bad": "covey_bad"}}
    reference = site.stage_wheel(make_wheel(site.directory, "covey-bad", "1.0", files, entry_points=groups))
    assert "ZeroDivisionError" in site.refusal({"bad": plugin(reference, "bad")})


def test_a_package_is_imported_with_its_own_libraries(site: Site) -> None:
    """The plan's process must not have imported any library that a package may bring in another version."""
    prelude = "assert not {'click', 'packaging', 'rich', 'pip'} & sys.modules.keys()"
    assert site.plan({"own": plugin(site.stage("own", "Own", prelude=prelude), "own")})["changed"]


def test_a_node_that_is_offline_gives_a_warning_and_an_inline_one_is_refused(site: Site) -> None:
    second = site.cluster[2]
    resources = {"late": plugin(site.stage("late", "Late"), "late"), "item": resource("Late")}
    second.stop()
    assert any("was not checked against n2" in warning for warning in site.plan(resources)["warnings"])
    settings = second.file.read_text()
    try:
        second.file.write_text(settings.replace("isolation: process", "isolation: inline"))
        second.start()
        second.wait_online()
        assert "on n2, `isolation: inline`" in site.refusal(resources)
    finally:
        second.stop()
        second.file.write_text(settings)
        second.start()
        second.wait_ready()
