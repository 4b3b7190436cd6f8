"""The cluster file with which an episode begins, and the edits that people make to it, mistakes included.

An edit changes `file` in place, and can take entries from the `initial` file, which here includes the optional
declarations. It raises LookupError if it does not apply.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from support.bus.other_users import USER

from .host import BROKEN, JOBS
from .sites import NODES, Site
from .wanted import BROKEN_CONTENT, wanted_by

Document = dict[str, Any]
Edit = Callable[[Document, Document], object]

EDITS: dict[str, tuple[str, Edit]] = {}
"""The section and the function of each edit. `site`, `files` and `references` stand for those optional declarations."""

BUILT_IN_CONDITIONS = ("node-down", "service-down", "service-blocked", "registry-at-risk", "rollout-failed")

_JOB_CLASS = {
    "version": 1,
    "summary": "A job.",
    "key": ["Name"],
    "attributes": {
        "Name": {"type": "string", "kind": "persistent", "summary": "Its name."},
        "Running": {"type": "bool", "kind": "dynamic", "summary": "Whether it runs."},
    },
    "actions": {"Start": {"summary": "Start it."}, "Stop": {"summary": "Stop it."}},
    "poll": {"every": "10m"},
    "exec": {
        "resources": [{"Name": job} for job in JOBS],
        "timeout": "30s",
        "command": ["sh", "job.sh", "read"],
        "actions": {"Start": ["sh", "job.sh", "start"], "Stop": ["sh", "job.sh", "stop"]},
    },
}


def _unit(name: str) -> Document:
    return {"class": "Job" if name in JOBS else "Unit", "key": name}


def _setting(name: str, **values: Any) -> Document:
    return {"class": "Setting", "values": {"Name": name, "Value": 1, **values}}


def fence_command(site: Site) -> list[str]:
    return ["sh", str(site.folder / "fence.sh"), "{node}"]


def initial_file(site: Site, webhook_url: str) -> Document:
    fence = fence_command(site)
    prefix = site.addresses(NODES[0])[0].rpartition(".")[0]
    return {
        "covey": 1,
        "controllers": {"exec": {"options": {"classes": {"Job": _JOB_CLASS}}}},
        "networks": {"fast": {"priorities": {"registry": 3}}},
        "subnets": {"front": {"prefix": f"{prefix}.0/24", "network": "fast"}},
        "resources": {"limits": _setting("limits"), "owner": _setting("owner", Groups=["adm"])},
        "failover": {
            "shop": {"resources": [*map(_unit, ("address", "db", "app"))], "nodes": [*NODES[:3]], "fence": fence},
            "mail": {"resources": [_unit("relay")], "monitor": "5s", "fence": fence},
        },
        "backups": {"nightly": {"directory": str(site.folder / "backups"), "every": "40s", "keep": 3}},
        "applications": {"till": {"users": [USER], "keys": ["/app/till/"], "queues": ["till.*"], "topics": ["till.*"]}},
        "conditions": {
            "hot": {"class": "Sensor", "event": "Level > 80", "responses": ["pager"]},
            "warm": {"class": "Sensor", "event": "Level > 50", "severity": "info"},
            **{name: {"responses": ["pager"]} for name in BUILT_IN_CONDITIONS},
        },
        "responses": {"pager": {"webhook": {"url": webhook_url}, "on": "both"}},
    }


def job_class(exec_controller: Document | None) -> Document | None:
    return (exec_controller or {}).get("options", {}).get("classes", {}).get("Job")


def _programs(exec_controller: Document | None) -> dict[str, list[str]]:
    job = job_class(exec_controller)
    return {"read": job["exec"]["command"], **job["exec"]["actions"]} if job else {}


def has_misspelt_program(exec_controller: Document | None) -> bool:
    return any(words[0] != "sh" for words in _programs(exec_controller).values())


def fix_mistakes(file: Document) -> None:
    """Correct what keeps a service from running, or a rollout from completing. `Packages` replaces broken code."""
    for each in wanted_by(file):
        if each.is_broken and not each.is_package:
            each.declaration["values"].update({"Content": "repaired\n"} if each.is_file else {"Groups": []})
    for words in _programs(file.get("controllers", {}).get("exec")).values():
        words[0] = "sh"
    for service in file.get("failover", {}).values():
        if resources := service.get("resources"):
            service["resources"] = [each for each in resources if each["key"] != "broken"] or [_unit("cache")]


def _edit(section: str, **variants: Any) -> Callable[[Callable[..., object]], None]:
    """Register an edit, once for each variant if it has any. A variant's value is the function's first argument."""

    def register(function: Callable[..., object]) -> None:
        name = function.__name__.replace("_", "-")
        functions = {f"{name}-{variant}": partial(function, value) for variant, value in variants.items()}
        EDITS.update({name: (section, each) for name, each in (functions or {name: function}).items()})

    return register


def _first_service(file: Document) -> Document:
    return file["failover"].get("shop") or file["failover"]["store"]


# --- any section ---


def _remove(section: str, name: str, file: Document, initial: Document) -> None:
    del file[section][name]


def _restore(section: str, name: str, file: Document, initial: Document) -> None:
    file[section][name] = initial[section][name]


def _rename(section: str, name: str, other: str, file: Document, initial: Document) -> None:
    old, new = (name, other) if name in file[section] else (other, name)
    file[section][new] = file[section].pop(old)


for _section, _name, _other in (
    ("failover", "shop", "store"),
    ("failover", "mail", "post"),
    ("resources", "limits", "quotas"),
    ("conditions", "hot", "overheated"),
    ("responses", "pager", "chat"),
    ("backups", "nightly", "daily"),
    ("applications", "till", "checkout"),
):
    EDITS[f"remove-{_name}"] = _section, partial(_remove, _section, _name)
    EDITS[f"restore-{_name}"] = _section, partial(_restore, _section, _name)
    EDITS[f"rename-{_name}"] = _section, partial(_rename, _section, _name, _other)


# --- controllers ---


@_edit("controllers", read="read", start="Start", stop="Stop")
def misspell(program: str, file: Document, initial: Document) -> None:
    _programs(file["controllers"]["exec"])[program][0] = "shh"


@_edit("controllers")
def toggle_class(file: Document, initial: Document) -> None:
    classes = file["controllers"]["exec"]["options"]["classes"]
    if classes.pop("Report", None) is None:
        classes["Report"] = _JOB_CLASS | {"exec": _JOB_CLASS["exec"] | {"resources": [{"Name": "weekly"}]}}


@_edit("controllers")
def change_timeout(file: Document, initial: Document) -> None:
    settings = file["controllers"]["exec"]["options"]["classes"]["Job"]["exec"]
    settings["timeout"] = "40s" if settings["timeout"] == "30s" else "30s"


# --- services ---


@_edit("failover", cache="cache", broken="broken", unknown="dbb", taken="relay")
def append(unit: str, file: Document, initial: Document) -> None:
    _first_service(file)["resources"].append(_unit(unit))


@_edit("failover", first=0, last=-1)
def remove_resource(index: int, file: Document, initial: Document) -> None:
    _first_service(file)["resources"].pop(index)


@_edit("failover")
def reorder_resources(file: Document, initial: Document) -> None:
    _first_service(file)["resources"].reverse()


@_edit("failover")
def pass_resource_on(file: Document, initial: Document) -> None:
    file["failover"]["mail"]["resources"].append(_first_service(file)["resources"].pop())


@_edit("failover", reordered=["n3", "n2", "n1"], fewer=["n2", "n3"], misspelt=["n1", "n22"])
def set_nodes(nodes: list[str], file: Document, initial: Document) -> None:
    _first_service(file)["nodes"] = nodes


@_edit(
    "failover",
    failback={"failback": True},
    lease={"lease": "20s"},
    monitor={"monitor": "3s"},
    start_timeout={"start_timeout": "15s"},
)
def set_option(options: Document, file: Document, initial: Document) -> None:
    _first_service(file).update(options)


@_edit("failover")
def add_service(file: Document, initial: Document) -> None:
    file["failover"]["extra"] = {"resources": [_unit("spare")], "fence": initial["failover"]["shop"]["fence"]}


# --- declared resources ---


@_edit("resources", limits="limits", owner="owner")
def raise_value(name: str, file: Document, initial: Document) -> None:
    file["resources"][name]["values"]["Value"] += 1


@_edit(
    "resources", flag={"ReadOnly": True}, groups={"Groups": ["www", "adm"]}, invalid={"Value": -1}, key={"Name": "x"}
)
def declare(values: Document, file: Document, initial: Document) -> None:
    file["resources"]["owner"]["values"].update(values)


@_edit("resources", fewer={"nodes": ["n1", "n4"]}, selected={"nodes": {"role": "web"}}, reported={"drift": "report"})
def make_declaration(options: Document, file: Document, initial: Document) -> None:
    file["resources"]["owner"].update(options)


@_edit("resources")
def add_declaration(file: Document, initial: Document) -> None:
    file["resources"]["extra"] = _setting("extra")


@_edit("references", local="follower", all="values")
def toggle_dependant(name: str, file: Document, initial: Document) -> None:
    if file["resources"].pop(name, None) is None:
        file["resources"][name] = initial["resources"][name]


@_edit("references")
def change_source(file: Document, initial: Document) -> None:
    file["resources"]["limits"]["values"]["Value"] += 1
    for name in ("follower", "values"):
        _declared(name, file, initial)


# --- a site with a check, and files ---


def _declared(name: str, file: Document, initial: Document) -> Document:
    """Return an optional declaration, after adding it if necessary."""
    return file["resources"].setdefault(name, initial["resources"][name])


@_edit("site", good=[], broken=[BROKEN])
def change_site(groups: list[str], file: Document, initial: Document) -> None:
    for name in ("workers", "site"):
        _declared(name, file, initial)["values"]["Value"] += 1
    file["resources"]["site"]["values"]["Groups"] = groups


@_edit("site", one=1, two=2, all="all")
def set_pace(at_once: int | str, file: Document, initial: Document) -> None:
    file["resources"]["site"]["rollout"]["at_once"] = at_once


@_edit("site")
def override_site(file: Document, initial: Document) -> None:
    site = file["resources"]["site"]
    site["per_node"] = {} if site.get("per_node") else {"n3": {"Value": 77}}


@_edit("site")
def remove_site(file: Document, initial: Document) -> None:
    del file["resources"]["site"], file["resources"]["workers"]


@_edit("files")
def change_page(file: Document, initial: Document) -> None:
    values = _declared("page", file, initial)["values"]
    values["Content"] = f"the page after {values['Content'][-8:]}\n"


@_edit("files")
def break_page(file: Document, initial: Document) -> None:
    _declared("page", file, initial)["values"]["Content"] = BROKEN_CONTENT


@_edit("files", good=False, broken=True)
def move_page(is_broken: bool, file: Document, initial: Document) -> None:
    page = file["resources"]["page"]
    for values in (page["values"], *page["per_node"].values()):
        values["Path"] = values["Path"].removesuffix(".moved") + ".moved" * values["Path"].endswith("page")
    page["values"]["Content"] = BROKEN_CONTENT if is_broken else "the moved page\n"


@_edit("files")
def toggle_syntax(file: Document, initial: Document) -> None:
    values = _declared("upstreams", file, initial)["values"]
    values["Variables"]["port"] += 1  # The template renders the same either way, but a planned change must show.
    if not values.pop("Syntax", None):
        values["Syntax"] = "ansible"


@_edit("files")
def change_port(file: Document, initial: Document) -> None:
    _declared("upstreams", file, initial)["values"]["Variables"]["port"] += 1


for _name in ("page", "upstreams"):
    EDITS[f"remove-{_name}"] = "files", partial(_remove, "resources", _name)


# --- applications ---


@_edit(
    "applications",
    moved={"keys": ["/app/stock/"], "queues": ["stock.*"], "topics": ["stock.*"]},
    wider={"keys": ["/app/till/", "/app/stock/"], "queues": ["*"], "topics": ["till.*", "stock.*"]},
    narrower={"keys": ["/app/till"], "queues": [], "topics": []},
    everything={"keys": ["/app/"]},
    misspelt={"users": ["nobdy"]},
)
def change_application(settings: Document, file: Document, initial: Document) -> None:
    file["applications"]["till"].update(settings)


# --- conditions, responses, backups and networks ---


@_edit("conditions", threshold={"event": "Level > 100"}, delay={"for": "10s"}, severity={"severity": "critical"})
def change_condition(settings: Document, file: Document, initial: Document) -> None:
    file["conditions"]["hot"].update(settings)


@_edit("conditions", hot="hot", warm="warm")
def toggle_response(name: str, file: Document, initial: Document) -> None:
    condition = file["conditions"][name]
    condition["responses"] = [] if condition.get("responses") else ["pager"]


@_edit("responses")
def add_reminders(file: Document, initial: Document) -> None:
    file["responses"]["pager"]["repeat"] = "1m"


@_edit("backups")
def keep_fewer_backups(file: Document, initial: Document) -> None:
    file["backups"]["nightly"]["keep"] = 1


@_edit("networks", lower={"registry": 1, "bulk": 2}, never={"registry": 0, "dcm": 0})
def set_priorities(priorities: Document, file: Document, initial: Document) -> None:
    file["networks"]["fast"] = {"priorities": priorities}
