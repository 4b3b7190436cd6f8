"""Two plugins that need different versions of urllib3, and which code of them each host really runs."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import yaml

from support.nodes.isolated_cluster import WAIT_SECONDS, IsolatedCluster
from support.waiting import block_until

LIBRARIES = {"bucket": ["urllib3<2"], "proxy": ["urllib3>=2", "markupsafe"]}
REQUIREMENTS = ["setuptools", *LIBRARIES["bucket"], *LIBRARIES["proxy"]]

PROJECT = """\
[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"
[project]
name = "covey-{name}"
version = "1.0"
dependencies = {dependencies}
[project.entry-points."covey.controllers"]
{name} = "covey_{name}:Controller"
[tool.setuptools.package-data]
covey_{name} = ["description.yaml", "ballast"]
"""

DESCRIPTION = """\
covey: 6
controller: {name}
classes:
  {cls}:
    version: 1
    summary: A file.
    key: [Name]
    attributes:
      Name: {{type: string, kind: persistent, summary: The file's name.}}
      Text: {{type: string, kind: persistent, writable: true, summary: Its content.}}
"""

CONTROLLER = """\
import json, os, time
from pathlib import Path
import covey, pydantic, {modules}

BUILD = {build!r}

class Options(pydantic.BaseModel, extra="forbid"):
    directory: Path

class Controller(covey.Controller):
    description = "description.yaml"
    options: Options

    def discover(self):
        report = dict(pid=os.getpid(), build=BUILD, urllib3=urllib3.__version__, files=[__file__, urllib3.__file__])
        Path("/run/{name}.new").write_text(json.dumps(report))
        Path("/run/{name}.new").replace("/run/{name}.json")
        while Path("/run/hold-" + BUILD).exists():
            time.sleep(0.05)
        if BUILD.startswith("broken"):
            raise covey.Failed("this build cannot discover")
        for path in self.options.directory.glob("*"):
            yield covey.Found("{cls}", key=dict(Name=path.name), Text=path.read_text())

    def define(self, resource, values):
        self.options.directory.mkdir(exist_ok=True)
        self.set(resource, values)

    def set(self, resource, values):
        (self.options.directory / resource.key["Name"]).write_text(values["Text"])

    def undefine(self, resource):
        (self.options.directory / resource.key["Name"]).unlink()
"""
"""Each discovery reports the process and its code, and then waits while the host has the file `/run/hold-BUILD`."""


@dataclass(frozen=True)
class Loaded:
    """What a plugin's live process has loaded."""

    pid: int
    build: str
    urllib3: str
    files: list[str]
    mapped: str


class ShippedSite:
    """The projects `bucket` and `proxy` on the workstation, and a cluster file with a resource of each.

    A *build* is a name in a plugin's code, and also the text of its resource. One that begins with "broken" passes the
    plan, and fails on a node.
    """

    def __init__(self, cluster: IsolatedCluster) -> None:
        self.cluster = cluster
        self.workstation = cluster.workstation
        self._builds: dict[str, str] = {}

    def write(self, name: str, build: str, ballast_bytes: int = 0) -> None:
        """Edit a project and the cluster file. The ballast makes each step of the shipping last longer."""
        project = self.workstation.home / f"covey-{name}"
        package = project / f"src/covey_{name}"
        package.mkdir(parents=True, exist_ok=True)
        dependencies = json.dumps(["covey", *LIBRARIES[name]])
        modules = ", ".join(each.partition("<")[0].partition(">")[0] for each in LIBRARIES[name])
        (project / "pyproject.toml").write_text(PROJECT.format(name=name, dependencies=dependencies))
        (package / "description.yaml").write_text(DESCRIPTION.format(name=name, cls=name.title()))
        (package / "__init__.py").write_text(
            CONTROLLER.format(name=name, cls=name.title(), build=build, modules=modules)
        )
        (package / "ballast").write_bytes(os.urandom(ballast_bytes))
        self._builds[name] = build
        self._write_cluster_file()

    def _write_cluster_file(self) -> None:
        controllers, resources = {}, {}
        for name, build in self._builds.items():
            controllers[name] = {"options": {"directory": f"/srv/{name}"}}
            resources[name] = {"class": "Plugin", "values": {"Name": name, "Package": {"source": f"./covey-{name}"}}}
            resources[f"{name}-main"] = {"class": name.title(), "values": {"Name": "main", "Text": build}}
        content = {"covey": 1, "controllers": controllers, "resources": resources}
        (self.workstation.home / "cluster.yaml").write_text(yaml.safe_dump(content))

    def read_report(self, host: str, name: str) -> dict:
        """Return what the plugin's last discovery on a host has reported, even if its process has ended."""
        try:
            return json.loads(self.cluster.path(host, f"/run/{name}.json").read_text())
        except FileNotFoundError:
            return {}

    def read_loaded(self, host: str, name: str) -> Loaded | None:
        """Return what a plugin runs on a host, or None if no process of it has discovered."""
        report = self.read_report(host, name)
        process = report and self.cluster.find_process(host, report["pid"])
        if not process:
            return None
        try:
            return Loaded(**report, mapped=Path(f"/proc/{process.pid}/maps").read_text())
        except OSError:
            return None

    def read_builds(self, name: str) -> dict[str, tuple[str | None, str | None]]:
        """Return the build that each member runs, and the text of its resource."""
        builds = {}
        for host in self.cluster.members:
            loaded = self.read_loaded(host, name)
            resource = self.cluster.hosts[host].directory / "srv" / name / "main"
            builds[host] = (loaded and loaded.build, resource.read_text() if resource.exists() else None)
        return builds

    def require(self, **builds: str) -> None:
        """Assert that all members now run these builds, each with its own libraries and its resource."""
        for name, build in builds.items():
            assert self.read_builds(name) == dict.fromkeys(self.cluster.members, (build, build))
            for host in self.cluster.members:
                self._require_libraries(host, name)

    def wait_for(self, **builds: str) -> None:
        """Wait until all members run these builds, and covey says so too."""
        for name, build in builds.items():
            expected = dict.fromkeys(self.cluster.members, (build, build))
            try:
                block_until(
                    lambda name=name, expected=expected: self.read_builds(name) == expected, build, WAIT_SECONDS
                )
            except AssertionError as error:
                error.add_note(f"{self.read_builds(name)}\n{self.workstation.attempt('cluster rollout status')[1]}")
                raise
        self.workstation.covey(f"cluster wait-for converged --timeout {WAIT_SECONDS}s")
        self.workstation.covey("cluster drift")
        self.require(**builds)

    def _require_libraries(self, host: str, name: str) -> None:
        loaded = self.read_loaded(host, name)
        assert loaded is not None
        (version,) = {Path(file).parents[1] for file in loaded.files}
        assert version.parent == Path("/var/lib/covey/packages")
        assert loaded.urllib3.startswith({"bucket": "1.", "proxy": "2."}[name])
        assert (f"{version}/markupsafe/_speedups" in loaded.mapped) == (name == "proxy")
