"""The role look sees status, and an application also its own data. Neither can get anybody else's.

Each place that holds data has a marker of its own. Real users try every way to read from three real nodes. The admin
then tries the same ways and must find every marker, so that a wrong argument cannot pass for a refusal.
"""

import base64
import json
import math
import os
import socket
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from covey.errors import Denied
from covey.testing import Node, preloaded
from support.privacy.calls import Arguments, reaching_arguments, topic_patterns
from support.privacy.markers import find_markers, marker
from support.privacy.reader import Call, Reader, Seen, running_reader
from support.privacy.site import GROUP, NEIGHBOUR, OWN, PUBLIC, QUEUE, Site, running_site
from support.waiting import block_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.xdist_group("private-data"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]

Address = tuple[str, int]

ENTRY, OTHER = 2, 1
"""The readers connect to a node that runs the failover service. The other node is the registry's only server."""

MAX_REMOTE_CALLS = 20
"""For each method and user."""


class User(NamedTuple):
    name: str
    read_only: bool
    may_see: frozenset[str]


OUTSIDERS = {
    "visitor": User("nobody", False, frozenset({PUBLIC})),
    "read-only application": User(NEIGHBOUR, True, frozenset({PUBLIC, OWN})),
    "application": User(NEIGHBOUR, False, frozenset({PUBLIC, OWN})),
}
ADMIN = "admin"

SOCKETS = {"bus.sock", "events.sock", "feed.sock", "publish.sock"}
"""`publish.sock` only receives."""

STATUS_COMMANDS = [
    *("cluster status", "cluster ls", "cluster views", "cluster wait-for online", "cluster rollout status"),
    *("node ls", "node show", "registry status", "liveness status", "network ls", "components", "plugin ls"),
    *("bus status", "bus services", "failover ls", "queue ls", "resource classes", "doctor", "metrics --once"),
]
OTHER_COMMANDS = [
    *("cluster drift", "cluster history", "cluster dump", "cluster diff 1", "node boot-log", "plugin why exec"),
    *("failover why stuck", "failover history", "registry backups"),
    *("condition ls", "condition show loud", "condition silences", "response ls", "response show hook"),
    *(
        "resource ls Flag",
        "resource ls FailoverService",
        "resource show Flag needed --node n2",
        "resource actions",
        "log show",
    ),
    *("registry ls /", "registry locks", "lease ls", f"queue show {QUEUE} failed", "group ls", f"group show {GROUP}"),
]

NEEDS_A_TOKEN = "resources.part"
"""It fails for the admin too, because it takes a random token that only the caller of a huge listing gets."""

WITHOUT_MARKER = {"covey-queue.wait_ready", "bus.links", "dcm.components", NEEDS_A_TOKEN}
"""No marker is in what these guard: offered jobs, links' topics, crashes' errors and huge listings."""


class Row(NamedTuple):
    role: str
    returns: str
    uses: str
    arguments: str


def read_rows() -> dict[str, Row]:
    lines = Path(__file__).with_name("roles.txt").read_text().splitlines()
    cells = [[cell.strip() for cell in line.split("|")] for line in lines if not line.startswith("#")]
    return {name: Row(*rest) for name, *rest in cells}


ROWS = read_rows()


def row_name(method: str) -> str:
    service, verb = method.rsplit(".", 1)
    return f"{'*' if verb in ('ping', 'describe') else service.partition('.')[0]}.{verb}"


@dataclass
class Survey:
    """`roles` has the role of every method that is served, and `seen` what each user has found in each way."""

    site: Site
    roles: dict[str, str]
    arguments: dict[str, Arguments]
    seen: dict[tuple[str, str], list[Seen]] = field(default_factory=dict)

    def calls(self, methods: Iterable[str]) -> list[Call]:
        """Return each method's calls on the readers' node, and an even sample of them on another node."""
        calls = []
        for method in methods:
            choices = self.arguments.get(row_name(method), [{}])
            calls += [Call(method, arguments, ENTRY) for arguments in choices]
            if not method.endswith(".describe"):  # It is expensive, and the same on each node.
                stride = math.ceil(len(choices) / MAX_REMOTE_CALLS)
                calls += [Call(method, arguments, OTHER) for arguments in choices[::stride]]
        return calls

    def is_tried_by_admin(self, method: str) -> bool:
        """Leave out the methods that only change something, such as taking a node offline."""
        if (row := ROWS.get(name := row_name(method))) is None:
            return False
        return row.role == "look" or (row.returns == "data" and (name in self.arguments or not row.arguments))


def find_roles(site: Site) -> dict[str, str]:
    roles = {}
    for node in (site.cluster[ENTRY], site.cluster[OTHER]):
        node.call("dcm", "component_wake", name="covey-apps", wait=30)
        services = {service for client in node.call("bus", "status")["parties"] for service in client["services"]}
        components = {each.name for each in entry_points(group="covey.components") if each.value.startswith("covey.")}
        if node.call("dcm", "version") == "0.10.0":
            components.remove("covey-apps")
        assert services >= {"bus", "controller.exec", *components}, "a component must run for its methods to be found"
        for service in services:
            roles |= {f"{service}.{method['verb']}": method["role"] for method in node.call(service, "describe")}
    return dict(sorted(roles.items()))


def listen(survey: Survey, readers: dict[str, Reader]) -> None:
    """Keep subscriptions, plain sockets, taps and a queue's subscriptions open while the data is sent."""
    site = survey.site
    site.make_traffic()
    topics = topic_patterns(site)
    sockets = [node.state / "run" / name for node in site.cluster for name in ("events.sock", "feed.sock")]
    taps = {}
    for user, reader in readers.items():
        reader.listen(topics, sockets)
        attached = [reader.result_of(Call("bus.tap_attach", {"payload": each}, ENTRY)) for each in (True, False)]
        taps[user] = [
            Call("bus.tap_next", {"tap": tap["tap"], "wait": 0}, ENTRY) for error, tap in attached if not error
        ]
        if user != ADMIN:
            reader.call(survey.calls(["covey-queue.subscribe"]))
    site.make_traffic()
    for user, reader in readers.items():
        survey.seen[user, "listening"] = reader.heard() + reader.call(taps[user])
        reader.call([Call("bus.tap_detach", {"tap": call.arguments["tap"]}, ENTRY) for call in taps[user]])
        reader.stop_listening()


def read(survey: Survey, readers: dict[str, Reader]) -> None:
    site = survey.site
    state = site.cluster[ENTRY].state
    paths = [path for node in site.cluster for path in (node.state, *node.state.rglob("*"))]
    plain = survey.calls(["registry.get", "covey-queue.job", "resources.read_local"])
    plain = [call for call in plain if call.arguments.get("key", "/app/").startswith("/app/")]
    for user, reader in readers.items():
        survey.seen[user, "files"] = reader.read_files([*paths, site.key_file])
        survey.seen[user, "plain calls"] = reader.call_plainly(state, plain)
    with running_reader() as reader:
        for user, name in ((ADMIN, "root"), ("visitor", "nobody")):
            reader.become(name)
            survey.seen[user, "commands"] = reader.run_commands(state, STATUS_COMMANDS + OTHER_COMMANDS)
    for user in OUTSIDERS:
        survey.seen[user, "calls"] = readers[user].call(survey.calls(survey.roles))
    methods = [method for method in survey.roles if survey.is_tried_by_admin(method)]
    survey.seen[ADMIN, "calls"] = []
    for returns in ("data", "status"):  # Some methods that return status remove data.
        chosen = [method for method in methods if ROWS[row_name(method)].returns == returns]
        survey.seen[ADMIN, "calls"] += readers[ADMIN].call(survey.calls(chosen))


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with running_site() as running:
        yield running


@pytest.fixture(scope="module")
def survey(site: Site) -> Survey:
    survey = Survey(site, find_roles(site), reaching_arguments(site))
    with ExitStack() as stack:
        readers = {}
        for user, (name, read_only, _) in {**OUTSIDERS, ADMIN: User("root", False, frozenset())}.items():
            readers[user] = stack.enter_context(running_reader())
            readers[user].connect(site.cluster[ENTRY].state, name, read_only)
        listen(survey, readers)
        read(survey, readers)
    return survey


def markers_in(seen: Iterable[Seen]) -> set[str]:
    return {place for each in seen for place in each.markers}


def leaks_in(seen: Iterable[Seen], allowed: frozenset[str]) -> str:
    """Return a line for each source of forbidden markers, with one attempt that has found some."""
    by_source: dict[str, list[Seen]] = {}
    for each in seen:
        if each.markers - allowed:
            by_source.setdefault(each.source, []).append(each)
    return "\n".join(
        f"{source} shows {sorted(markers_in(found) - allowed)}, as with {found[0].detail[:120]!r}"
        for source, found in by_source.items()
    )


def seen_by(survey: Survey, user: str) -> list[Seen]:
    return [each for (reader, _), seen in survey.seen.items() if reader == user for each in seen]


def admins_calls(survey: Survey, name: str) -> list[Seen]:
    return [each for each in seen_by(survey, ADMIN) if each.source in survey.roles and row_name(each.source) == name]


@pytest.mark.parametrize("user", OUTSIDERS)
def test_no_marker_reaches_a_user_without_a_grant_for_it(survey: Survey, user: str) -> None:
    if leaks := leaks_in(seen_by(survey, user), OUTSIDERS[user].may_see):
        pytest.fail(leaks, pytrace=False)


def test_the_admin_finds_every_marker(survey: Survey) -> None:
    on_the_bus = markers_in(survey.seen[ADMIN, "calls"] + survey.seen[ADMIN, "listening"])
    assert survey.site.places - on_the_bus == {"original"}
    assert "original" in markers_in(survey.seen[ADMIN, "files"])


def test_each_way_of_reading_shows_data_to_the_admin(survey: Survey) -> None:
    for way in ("files", "plain calls", "commands"):
        assert "value" in markers_in(survey.seen[ADMIN, way]), way
    assert [each for each in survey.seen[ADMIN, "commands"] if each.error] == []
    for source in ("subscribe *", "events.sock", "bus.tap_next"):
        assert "event" in markers_in(each for each in survey.seen[ADMIN, "listening"] if each.source == source), source


@pytest.mark.parametrize("user", ["application", "read-only application"])
def test_an_application_reads_its_own_data(survey: Survey, user: str) -> None:
    sources = {each.source for each in seen_by(survey, user) if OWN in each.markers}
    assert sources >= {"registry.get", "registry.ls", "registry.watch", "covey-queue.job", "subscribe shop.*"}


def test_each_method_is_refused_or_listed_with_arguments_that_work(survey: Survey) -> None:
    outcomes = [each for user in OUTSIDERS for each in survey.seen[user, "calls"]]
    admitted = {row_name(each.source) for each in outcomes if each.error != Denied.code}
    admitted |= {row_name(method) for method, role in survey.roles.items() if role == "look"}
    assert admitted - ROWS.keys() == set(), "add these methods to roles.txt"
    assert {name for name in admitted if ROWS[name].arguments} - survey.arguments.keys() == set(), (
        "add them to calls.py"
    )
    tried = {name: admins_calls(survey, name) for name in admitted - {NEEDS_A_TOKEN} if ROWS[name].uses != "peer"}
    assert {name: calls[0] for name, calls in tried.items() if calls and all(each.error for each in calls)} == {}


def test_roles_txt_says_which_methods_return_data(survey: Survey) -> None:
    with_data = {name for name in ROWS if markers_in(admins_calls(survey, name)) - {PUBLIC}}
    assert {row.returns for row in ROWS.values()} == {"status", "data"}
    assert {name for name in with_data if ROWS[name].returns == "status"} == set()
    selective = {name for name, row in ROWS.items() if (row.role, row.returns) == ("look", "data")}
    assert selective - with_data == WITHOUT_MARKER, "put a marker into the data that these methods return"


def test_anybody_can_run_the_status_commands(survey: Survey) -> None:
    outcomes = survey.seen["visitor", "commands"][: len(STATUS_COMMANDS)]
    assert [each for each in outcomes if each.error] == []
    assert PUBLIC in markers_in(outcomes)


def test_only_the_run_directory_is_open(survey: Survey) -> None:
    states = [node.state for node in survey.site.cluster]
    opened = {Path(each.detail) for each in survey.seen["visitor", "files"] if not each.error}
    assert {path for path in opened if path not in states and "run" not in (path.name, path.parent.name)} == set()
    assert {path.name for path in opened if path.is_socket()} == SOCKETS


def test_a_selection_does_not_confirm_a_guess(site: Site) -> None:
    """The answer to "is the value this?" is data too, although it has no marker."""

    def answers(reader: Reader, guess: str) -> list[Any]:
        arguments = {"cls": "Flag", "select": f'Label == "{guess}"'}
        results = [reader.result_of(Call(f"resources.{each}", arguments, ENTRY)) for each in ("ls", "select_local")]
        return [error or marker(PUBLIC) in str(result) for error, result in results]

    for user in ("root", "nobody"):
        with running_reader() as reader:
            reader.connect(site.cluster[ENTRY].state, user, False)
            can_tell = answers(reader, marker("label")) != answers(reader, "wrong")
            assert can_tell == (user == "root")


@contextmanager
def serving(node: Node, *words: str) -> Iterator[Address]:
    """Run a command of root that serves HTTP on the node's loopback address, which no other test uses."""
    with socket.create_server((node.address.partition(":")[0], 0)) as unused:
        address = host, port = unused.getsockname()
    with tempfile.TemporaryFile() as output:
        command = ["covey", *words, "--listen", f"{host}:{port}"]
        process = preloaded().start(command, node.environment, output, output)
        try:
            block_until(lambda: is_listening(address))
            yield address
        finally:
            process.kill()
            process.wait()


def is_listening(address: Address) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def request(address: Address, path: str, token: str = "") -> Seen:
    with closing(HTTPConnection(*address, timeout=30)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        is_endless = response.getheader("Content-Type", "").startswith("text/event-stream")
        body = b"" if is_endless else response.read()
        return Seen(
            path,
            "",
            "" if response.status == 200 else str(response.status),
            find_markers([str(response.headers), body]),
        )


def test_the_console_shows_nothing_without_its_token(site: Site) -> None:
    from covey.cli.web.api import LiveApi
    from covey.cli.web.queries import COMMANDS

    token, token_file = "0123456789abcdef" * 4, site.folder / "token"
    token_file.touch(0o600)
    token_file.write_text(token)
    with_data = ["/api/registry/get?key=/app/office/cart", "/api/registry/browse?prefix=/app/office/"]
    paths = [route.path for route in LiveApi(Mock(), Mock()).routes() if "{" not in route.path]
    paths += [f"/api/{noun}/{verb}" for noun, verbs in COMMANDS.items() for verb in verbs]
    with serving(site.cluster[ENTRY], "web", "--token-file", str(token_file)) as address:
        assert all("value" in request(address, path, token).markers for path in with_data)
        seen = [request(address, path) for path in ("/", "/static/main.js", *paths, *with_data)]
    assert markers_in(seen) == set()
    assert {each.source for each in seen if each.error != "401"} <= {"/healthz", "/", "/static/main.js"}


def test_the_exporter_shows_only_names_even_if_root_runs_it(site: Site) -> None:
    paths = ["/metrics", *(f"/failover/{name}/{role}" for name in ("web", "stuck") for role in ("primary", "replica"))]
    with serving(site.cluster[ENTRY], "metrics") as address:
        assert markers_in(request(address, path) for path in paths) == {PUBLIC}


@pytest.mark.parametrize("padding", range(3))
def test_the_search_finds_an_encoded_marker(padding: int) -> None:
    data = b"-" * padding + json.dumps([marker("place")] * 3).encode()
    for encoded in (
        data,
        data.hex(),
        base64.b64encode(data),
        zlib.compress(data),
        base64.b64encode(zlib.compress(data)),
    ):
        assert find_markers({"a": [encoded]}) == {"place"}
