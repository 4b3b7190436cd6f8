"""What the declarations ask of each host, worked out independently of covey."""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from .host import BROKEN, Host
from .packages import PACKAGE_CLASSES, find_version
from .sites import NODES, Site

BROKEN_CONTENT = f"this is {BROKEN}\n"

TEMPLATE = """\
{{ node.name }} listens on {{ port }} with {{ password }}
{% for each in nodes if each.online -%}
server {{ each.name }}
{% endfor -%}
"""


class Settings(dict[str, Any]):
    """A dump of the cluster's settings, with the `labels` that each node had at that time."""

    labels: Mapping[str, Mapping[str, str]] = {}


class Wanted(NamedTuple):
    """A declaration, with one node's own values."""

    node: str
    name: str
    declaration: Mapping[str, Any]
    values: Mapping[str, Any]

    @property
    def is_file(self) -> bool:
        return self.declaration["class"] == "File"

    @property
    def is_package(self) -> bool:
        return self.declaration["class"] in PACKAGE_CLASSES

    @property
    def key(self) -> str:
        return str(self.values["Path" if self.is_file else "Name"])

    @property
    def is_broken(self) -> bool:
        """Whether its check or its validation fails, or its code."""
        if self.is_package:
            return bool(find_version(self.values["Package"]).flaw)
        return BROKEN in self.values.get("Groups", ()) or self.values.get("Content") == _reference(BROKEN_CONTENT)

    def difference(self, host: Host) -> str:
        """Describe how the host differs, or return "". A template is taken to see all nodes online."""
        if self.is_package:
            number, running = find_version(self.values["Package"]).number, host.running_versions(self.key)
            return "" if number in running else f"{self.node} runs the versions {running} of {self.name}, not {number}"
        text = host.read(self.key)
        if text is None:
            matches = False
        elif "by_node" in self.values.get("Variables", ()):
            matches = json.loads(text) == self.values["Variables"]["by_node"] if text.endswith("}") else False
        elif "Template" in self.values:
            # The nodes are listed by number, which depends on the order in which they have enrolled.
            matches = sorted(text.splitlines()) == sorted(self._render().splitlines())
            matches &= Path(self.key).stat().st_mode & 0o007 == 0
        elif self.is_file:
            matches = _reference(text) == self.values["Content"]
        else:
            actual = (host.read_setting(self.key) or {}) | {"Name": self.key}
            normal = {name: sorted(value) if name == "Groups" else value for name, value in self.values.items()}
            matches = normal.items() <= actual.items()
        shown = text and re.sub(r"with \w+", "with PASSWORD", text)  # The episode's log is searched for passwords.
        return "" if matches else f"{self.name} on {self.node} is {shown!r}, not {self.values}"

    def _render(self) -> str:
        variables = self.values["Variables"]
        password = Path(variables["password"]["file"]).read_text().strip()
        servers = "".join(f"server {node}\n" for node in NODES)
        return f"{self.node} listens on {variables['port']} with {password}\n{servers}"


def wanted_by(settings: Mapping[str, Any]) -> Iterator[Wanted]:
    """Yield each declaration on each of its nodes. A reference has the value that its source declares."""
    written = list(_list_written(settings))

    def resolve(value: Any, node: str) -> Any:
        if not isinstance(value, dict):
            return value
        if "resource" not in value:
            return {name: resolve(item, node) for name, item in value.items()}
        by_node = {each.node: each.values[value["attribute"]] for each in written if each.name == value["resource"]}
        return by_node if "nodes" in value else by_node.get(node)

    return (each._replace(values=resolve(each.values, each.node)) for each in written)


def _list_written(settings: Mapping[str, Any]) -> Iterator[Wanted]:
    for name, declaration in settings.get("resources", {}).items():
        nodes = declaration.get("nodes") or NODES
        if isinstance(nodes, dict):
            labels = settings.labels if isinstance(settings, Settings) else {}
            nodes = [node for node in NODES if nodes.items() <= labels.get(node, {}).items()]
        for node in nodes:
            yield Wanted(node, name, declaration, declaration["values"] | declaration.get("per_node", {}).get(node, {}))


def optional_declarations(site: Site) -> dict[str, Any]:
    """Return the declarations that edits can add. The hosts share a file system, so each has its own paths."""
    reload = [{"class": "Server", "key": "web", "action": "Reload"}]

    def file(name: str, **values: Any) -> dict[str, Any]:
        paths = {node: str(Host(site.nodes[node].state).directory / "files" / name) for node in NODES}
        return {
            "class": "File",
            "nodes": list(NODES),
            "values": {"Path": paths[NODES[0]], **values},
            "per_node": {node: {"Path": paths[node]} for node in NODES[1:]},
            "on_change": reload,
        }

    validate = ["sh", "-c", f'! grep -q {BROKEN} "$0"', "{path}"]
    variables = {"port": 8000, "password": {"file": str(site.password)}}
    limit = {"resource": "limits", "attribute": "Value"}
    by_node = file("values", Template="{{ by_node | tojson }}", Variables={"by_node": limit | {"nodes": "all"}})
    return {
        "follower": {"class": "Setting", "values": {"Name": "follower", "Value": limit}, "on_change": reload},
        "values": by_node | {"on_change": []},  # It follows each node, so one apply would cause several reloads.
        "workers": {"class": "Setting", "values": {"Name": "workers", "Value": 1}, "on_change": reload},
        "site": {
            "class": "Setting",
            "values": {"Name": "site", "Value": 1, "Groups": []},
            "after": ["workers"],
            "on_change": reload,
            "rollout": {"check": ["sh", str(site.folder / "check.sh"), "site.json"]},
        },
        "page": file("page", Content="welcome\n", Validate=validate) | {"rollout": {"at_once": 2}},
        "upstreams": file("upstreams", Template=TEMPLATE, Variables=variables),
    }


def _reference(text: str) -> str:
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"
