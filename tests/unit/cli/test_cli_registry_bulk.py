"""The file formats and exit codes of `covey registry txn`, `export`, `import` and `backup`."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.cli.registry import bulk, recovery
from covey.cli.registry.file_formats import format_export, read_export
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.records.registry_keys import pack_value
from covey.components.registry.admin import backup
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.config.loading.yaml_tree import Limits
from covey.errors import Busy, NoQuorum, NoService, NotFound, NotPrimary
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

TEXT = st.text(alphabet=st.characters(blacklist_categories=("Cs",)))
AMBIGUOUS_STRINGS = [
    *(
        "no",
        "on",
        "1:30",
        "2020-01-01",
        "012",
        "0o14",
        "0x1F",
        "1e5",
        ".5",
        "+.inf",
        ".nan",
        "~",
        "",
        "null",
        "=",
        "<<",
    ),
    *("---", "- a", "a: b", "${env:HOME}", "$${env:X}", "a\nb", "a\n", "\na", " a\nb", "a\n\n\nb", "a \nb", "a\r\nb"),
    *(
        "1_000",
        "0b1",
        "!x",
        "%a",
        "a #b",
        "\x85",
        "\ufeff",
        "\u2028",
        "\x7f",
        "\0",
        "\t",
        "👍",
        "true",
        "-",
        "&a",
        "*a",
    ),
]
VALUES: st.SearchStrategy[Any] = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT
    | st.text(alphabet="0123456789.eE+-_:oxnulNaNtruef~= #'\"\n\t|>&*!%@`{}[],?\\")
    | st.sampled_from(AMBIGUOUS_STRINGS),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(TEXT | st.sampled_from(AMBIGUOUS_STRINGS), inner, max_size=4)
    ),
    max_leaves=12,
)


def round_trip(tmp_path: Path, keys: dict[str, Any]) -> Any:
    path = tmp_path / "export.yaml"
    path.write_text(format_export("/app/", {"revision": 1}, keys))
    return read_export(str(path))


@pytest.mark.slow
@hypothesis_settings(max_examples=60, deadline=None)
@given(value=VALUES)
def test_any_value_survives_export_and_import(value: Any, tmp_path_factory: pytest.TempPathFactory) -> None:
    keys = {"/app/a": value, "/app/b": {"in": [value, value]}}
    assert json.dumps(round_trip(tmp_path_factory.getbasetemp(), keys)) == json.dumps(keys)


@pytest.mark.parametrize(
    "value", [*AMBIGUOUS_STRINGS, 2**64 - 1, -(2**63), 0.1, 1e300, 5e-324, -0.0, 1.0, 1, True, None]
)
def test_ambiguous_values_survive_export_and_import(value: Any, tmp_path: Path) -> None:
    assert json.dumps(round_trip(tmp_path, {"/app/a": value})) == json.dumps({"/app/a": value})


def test_keys_of_any_length_and_alphabet_survive(tmp_path: Path) -> None:
    keys = {f"/app/{name}": 1 for name in ("x" * 500, "ü/☃", "a: b", "#", "'", "{}", "1", "~")}
    assert round_trip(tmp_path, keys) == keys


@pytest.mark.slow
def test_a_deep_value_and_many_keys_survive(tmp_path: Path) -> None:
    deep: Any = 1
    for level in range(60):
        deep = {"a": deep} if level % 2 else [deep]
    keys = {"/app/deep": deep}
    keys |= {f"/app/{number:05}": "x" * number for number in range(600)}
    assert round_trip(tmp_path, keys) == keys


# --- txn -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "position", "message"),
    [
        ("then:\n- {op: put, key: /app/a}\n", "2:3", "config.missing"),
        ("then:\n- {op: delete, key: /app/a, value: 1}\n", "2:36", "config.bad_value"),
        ("then:\n- {op: put, key: app/a, value: 1}\n", "2:18", "registry.bad_key"),
        ("then:\n- {op: put, key: /nodes/1, value: 1}\n", "2:18", "registry.reserved_key"),
        ("then:\n- {op: set, key: /app/a, value: 1}\n", "2:8", "config."),
        ("then:\n- {op: put, key: /app/a, value: .nan}\n", "2:33", "bus.bad_arguments"),
        ("then:\n- {op: put, key: /app/a, value: 1}\n- {op: delete, key: /app/a}\n", "3:21", "config.duplicate_key"),
        ("compare:\n- {key: /app/a, mod_revision: -1}\n", "2:31", "config."),
        ("compare:\n- {key: /app/a}\n", "2:3", "config.missing"),
        ("than: []\n", "1:1", "config.unknown_key"),
        ("then: [\n", "2:1", "config.syntax"),
    ],
)
def test_txn_reports_the_position_of_an_error(text: str, position: str, message: str, covey, bus, tmp_path) -> None:
    file = tmp_path / "change.yaml"
    file.write_text(text)
    result = covey("registry", "txn", str(file))
    assert result.exit_code == 10
    assert f"change.yaml:{position}: error[{message}" in result.stderr
    assert bus.calls == []


def test_txn_does_not_substitute_or_coerce_values(covey, bus) -> None:
    bus.responses["registry", "txn"] = {"revision": 5, "succeeded": True}
    text = "then: [{op: put, key: /app/a, value: '${env:HOME}'}, {op: put, key: /app/b, value: [no, 012, 1e2]}]"
    assert covey("registry", "txn", "-", input=text).exit_code == 0
    values = [operation.value for operation in bus.calls[-1][2]["then"]]
    assert json.dumps(values) == json.dumps(["${env:HOME}", ["no", 12, 100.0]])


def test_txn_of_missing_file_exits_with_10(covey, bus, tmp_path) -> None:
    result = covey("registry", "txn", str(tmp_path / "none"), "-o", "json")
    assert result.exit_code == 10
    assert json.loads(result.stdout)["error"]["code"] == "config.invalid"
    assert bus.calls == []


# --- export and import -----------------------------------------------------------------------------------------------


class FakeRegistry:
    """Handles `ls`, `watch` and `txn`, and can apply changes between the pages of a listing."""

    def __init__(self, bus: Any, values: dict[str, Any]) -> None:
        self.values, self.revision = dict(values), 10
        self.events: list[dict[str, Any]] = []
        self.pending_changes: list[tuple[str, Any]] = []  # One change is applied after each page; None deletes the key.
        self.transactions: list[tuple[Operation, ...]] = []
        self.revisions = dict.fromkeys(values, 1)
        self.leases: dict[str, str] = {}
        self.fail_after: int | None = None
        bus.responses["registry", "ls"] = self.ls
        bus.responses["registry", "watch"] = self.watch
        bus.responses["registry", "txn"] = self.txn

    def put(self, key: str, value: Any) -> None:
        self.revision += 1
        self.events.append({"type": "put", "key": key, "value": value, "revision": self.revision})
        self.values[key] = value
        self.revisions[key] = self.revision
        self.leases.pop(key, None)

    def delete(self, key: str) -> None:
        self.revision += 1
        self.events.append({"type": "delete", "key": key, "value": None, "revision": self.revision})
        del self.values[key], self.revisions[key]

    def ls(self, prefix: str, after: str, limit: int) -> Any:
        rows = [key for key in sorted(self.values) if key.startswith(prefix) and key > after]
        items = [
            {"key": key, "value": self.values[key], "mod_revision": self.revisions[key], "lease": self.leases.get(key)}
            for key in rows[:3]
        ]
        page = {"items": items, "revision": self.revision, "consistency": "linear", "more": len(rows) > 3}
        if self.pending_changes:
            key, value = self.pending_changes.pop(0)
            self.delete(key) if value is None else self.put(key, value)
        return page

    def watch(self, prefix: str, from_revision: int) -> Any:
        events = [event for event in self.events if event["revision"] >= from_revision]
        events = [event for event in events if event["key"].startswith(prefix)][:2]
        to = events[-1]["revision"] if len(events) == 2 else self.revision
        return {"from": from_revision, "to": to, "events": events}

    def txn(self, compare: tuple[Comparison, ...], then: tuple[Operation, ...]) -> Any:
        if self.fail_after is not None and len(self.transactions) >= self.fail_after:
            return NoQuorum("the primary is gone")
        if any(self.revisions.get(each.key, 0) != each.mod_revision for each in compare):
            return {"revision": self.revision, "succeeded": False}
        self.transactions.append(then)
        for operation in then:
            self.put(operation.key, operation.value)
        return {"revision": self.revision, "succeeded": True}


def test_an_export_is_the_state_at_one_revision(covey, bus, tmp_path) -> None:
    registry = FakeRegistry(bus, {f"/app/{n}": n for n in range(9)})
    registry.pending_changes = [("/app/0", "late"), ("/app/1", None), ("/app/00", "new"), ("/app/8", "seen")]
    result = covey("registry", "export", str(tmp_path / "app.yaml"))
    assert result.exit_code == 0, result.stderr
    exported = read_export(str(tmp_path / "app.yaml"))
    # There are three pages. The export includes the changes made after the first two only.
    expected = {f"/app/{n}": n for n in range(9)} | {"/app/0": "late"}
    del expected["/app/1"]
    assert exported == expected
    assert "revision: 12" in (tmp_path / "app.yaml").read_text()
    assert list(exported) == sorted(exported)


def test_export_to_standard_output_and_as_json(covey, bus, tmp_path) -> None:
    FakeRegistry(bus, {"/app/a": "hello", "/app/b": [1, None]})
    text = covey("registry", "export").stdout
    (tmp_path / "x").write_text(text)
    assert read_export(str(tmp_path / "x")) == {"/app/a": "hello", "/app/b": [1, None]}
    assert "/app/a: hello\n" in text
    data = json.loads(covey("registry", "export", "-o", "json").stdout)["data"]
    assert data["keys"] == {"/app/a": "hello", "/app/b": [1, None]}
    summary = json.loads(covey("registry", "export", str(tmp_path / "y"), "-o", "json").stdout)["data"]
    assert summary["keys"] == 2 and (tmp_path / "y").exists()


def test_dash_means_stdout_for_export_and_stdin_for_import(covey, bus, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    FakeRegistry(bus, {"/app/a": "hello"})
    result = covey("registry", "export", "-")
    assert (result.exit_code, list(tmp_path.iterdir())) == (0, [])
    repeated = covey("registry", "import", "-", input=result.stdout)
    assert (repeated.exit_code, "0 created, 0 changed, 1 unchanged" in repeated.stdout) == (0, True), repeated.stderr
    data = json.loads(covey("registry", "export", "-", "-o", "json").stdout)["data"]
    assert (data["file"], data["keys"]) == (None, {"/app/a": "hello"})


def test_export_warns_if_too_large_to_import(covey, bus, monkeypatch) -> None:
    FakeRegistry(bus, {"/app/a": "x" * 2000})
    assert "--prefix" not in covey("registry", "export").stderr
    monkeypatch.setattr("covey.cli.registry.file_formats.LIMITS", Limits(bytes=1000))
    assert "--prefix" in covey("registry", "export").stderr


SITE = {"/app/a": {"list": [1, 2]}, "/app/db": "db.internal:5432", "/app/text": "one\ntwo\n"}


@pytest.mark.slow
def test_truncated_export_is_rejected(covey, bus) -> None:
    contents = format_export("/app/", {"revision": 1}, SITE).encode()
    for size in range(len(contents) - 1):  # Only the final line break may be missing.
        assert covey("registry", "import", "-", input=contents[:size]).exit_code == 10, contents[:size]
    assert "is truncated" in covey("registry", "import", "-", input=contents[:-20]).stderr
    assert bus.calls == []


def test_an_edited_export_needs_format_1(covey, bus, tmp_path) -> None:
    contents, file = format_export("/app/", {"revision": 1}, SITE), tmp_path / "x.yaml"
    for line, message in (("    - 2\n", "checksum"), ("  /app/db: db.internal:5432\n", "2 keys, but 3")):
        result = covey("registry", "import", "-", input=contents.replace(line, ""))
        assert (result.exit_code, message in result.stderr, bus.calls) == (10, True, [])
    file.write_text(contents.replace("5432", "6432").replace("covey: 2", "covey: 1"))
    assert read_export(str(file))["/app/db"] == "db.internal:6432"
    file.write_text(contents + "# checked\n", newline="\r\n")
    assert read_export(str(file)) == SITE


def test_a_released_export_cut_within_a_line_is_refused(covey, bus) -> None:
    old = (Path(__file__).parents[2] / "upgrade/fixtures/52fbf17/export.yaml").read_bytes()
    result = covey("registry", "import", "-", input=old[: old.index(b"last: 42") + 7])
    assert (result.exit_code, "is truncated" in result.stderr, bus.calls) == (10, True, [])


def test_values_leave_a_pipe_unaltered(covey, bus) -> None:
    value = "a\r\nb\x1b\x00\x7f\x85\u00a0\u2028"
    bus.responses["registry", "get"] = lambda key, **_: {
        "value": value if key == "/s" else [value],
        "key": key,
        "revision": 1,
        "mod_revision": 1,
        "consistency": "linear",
    }
    assert covey("registry", "get", "/s").stdout_bytes == value.encode() + b"\n"
    assert covey("registry", "get", "/s", "--raw").stdout_bytes == value.encode()
    assert json.loads(covey("registry", "get", "/list").stdout) == [value]
    assert json.loads(covey("registry", "get", "/s", "-o", "json").stdout)["data"]["value"] == value
    assert yaml.safe_load(covey("registry", "get", "/s", "-o", "yaml").stdout)["data"]["value"] == value


def test_export_does_not_overwrite_a_file(covey, bus, tmp_path) -> None:
    (tmp_path / "x").write_text("precious")
    assert covey("registry", "export", str(tmp_path / "x")).exit_code == 5
    assert (tmp_path / "x").read_text() == "precious"
    assert bus.calls == []


def test_import_writes_changed_keys_in_one_transaction(covey, bus, tmp_path) -> None:
    registry = FakeRegistry(bus, {"/app/a": 1, "/app/b": 1, "/app/c": True, "/app/other": "stays"})
    file = tmp_path / "x.yaml"
    file.write_text(format_export("/app/", {}, {"/app/a": 1, "/app/b": 2, "/app/c": 1, "/app/d": None}))
    dry = json.loads(covey("registry", "import", str(file), "--dry-run", "-o", "json").stdout)["data"]
    assert (dry["created"], dry["changed"], dry["unchanged"]) == (["/app/d"], ["/app/b", "/app/c"], 1)
    assert registry.transactions == []
    assert "/app/d" in covey("registry", "import", str(file), "--dry-run").stdout
    result = covey("registry", "import", str(file), "--yes")
    assert result.exit_code == 0, result.stderr
    assert "1 created, 2 changed, 1 unchanged, revision" in result.stdout
    assert [[operation.key for operation in then] for then in registry.transactions] == [["/app/b", "/app/c", "/app/d"]]
    assert registry.values["/app/other"] == "stays"
    repeated = json.loads(covey("registry", "import", str(file), "-o", "json").stdout)["data"]
    assert (repeated["unchanged"], repeated["transactions"], repeated["revision"]) == (4, 0, None)


def test_an_export_counts_the_keys_with_a_lease_that_it_leaves_out(covey, bus, tmp_path) -> None:
    FakeRegistry(bus, {"/app/a": 1, "/app/brief": 2}).leases["/app/brief"] = "1" * 16
    for file in ("-", str(tmp_path / "x.yaml")):
        assert "left out 1 key (/app/brief)" in covey("registry", "export", file).stderr
    data = json.loads(covey("registry", "export", "-o", "json").stdout)["data"]
    assert (data["keys"], data["omitted"]) == ({"/app/a": 1}, 1)


@pytest.mark.parametrize(("value", "leases"), [("newer", {}), ("old", {"/app/a": "1" * 16})])
def test_an_import_that_would_overwrite_a_key_needs_consent(covey, bus, value: str, leases: dict[str, str]) -> None:
    registry = FakeRegistry(bus, {"/app/a": value})
    registry.leases |= leases
    result = covey("registry", "import", "-", input=format_export("/app/", {}, {"/app/a": "old", "/app/b": 1}))
    assert (result.exit_code, registry.transactions) == (2, [])
    assert "Overwrite 1 key (/app/a)?" in result.stderr


@pytest.mark.parametrize("key", ["/app/a", "/app/b"])
def test_an_import_keeps_a_value_that_is_written_during_the_prompt(covey, bus, monkeypatch, key: str) -> None:
    registry = FakeRegistry(bus, {"/app/a": "newer"})
    monkeypatch.setattr(bulk, "confirm", lambda *_: registry.put(key, "newest"))
    result = covey("registry", "import", "-", input=format_export("/app/", {}, {"/app/a": "old", "/app/b": 1}))
    assert result.exit_code != 0 and "written meanwhile" in result.stderr
    assert (registry.values[key], registry.transactions) == ("newest", [])


def test_large_import_is_batched_and_can_resume(covey, bus, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(bulk, "MAX_TRANSACTION_BYTES", 2000)
    registry = FakeRegistry(bus, {})
    values = {f"/app/{n}": "x" * 900 for n in range(5)}
    file = tmp_path / "x.yaml"
    file.write_text(format_export("/app/", {}, values))
    registry.fail_after = 1
    result = covey("registry", "import", str(file))
    assert result.exit_code == 6
    assert "2 of 5 changes were written" in result.stderr
    registry.fail_after = None
    assert covey("registry", "import", str(file)).exit_code == 0
    assert registry.values == values
    assert [len(then) for then in registry.transactions] == [2, 2, 1]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("covey: 1\nkeys: {/app/a: 1, /nodes/1: {}}\n", "x.yaml:2:19: error[registry.reserved_key]"),
        ("covey: 1\nkeys: {/app/a/: 1}\n", "x.yaml:2:8: error[registry.bad_key]"),
        ("covey: 1\nkeys:\n  /app/a: 99999999999999999999999\n", "x.yaml:3:11: error[bus.bad_arguments]"),
        ("covey: 1\nkeys:\n  /app/a: 1\n  /app/a: 2\n", "x.yaml:4:3: error[config.duplicate_key]"),
        ("covey: 3\nkeys: {}\n", "x.yaml:1:8: error"),
        ("keys: {}\n", "error[config.missing]"),
        ("a: b\n", "error[config.unknown_key]"),
        ("", "error[config.empty]"),
    ],
)
def test_import_of_invalid_file_writes_nothing(text: str, message: str, covey, bus, tmp_path) -> None:
    file = tmp_path / "x.yaml"
    file.write_text(text)
    result = covey("registry", "import", str(file))
    assert result.exit_code == 10
    assert message in result.stderr
    assert bus.calls == []


# --- backup ----------------------------------------------------------------------------------------------------------


def make_snapshot() -> bytes:
    store = Store()
    then = (("/app/a", pack_value("/app/a", "x" * 1000)), ("/cluster/definition", pack_value("/", {"name": "lab"})))
    store.apply(entries.Entry(1, 1, 0, entries.Bootstrap("c-1", 0, then)))
    return encode_snapshot(store, records.INITIAL_DIGEST)


def serve_backup(bus: Any, data: bytes, size: int = 100) -> None:
    bus.responses["registry", "backup"] = {"node": 3, "token": "t", "size": len(data), "parts": -(-len(data) // size)}
    bus.responses["registry", "backup_part"] = lambda token, part: data[part * size : (part + 1) * size]


def test_backup_can_be_piped_and_truncation_is_detected(covey, bus, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    serve_backup(bus, make_snapshot())
    contents = covey("registry", "backup", "-").stdout_bytes
    assert list(tmp_path.iterdir()) == []
    assert "lab (c-1)" in covey("registry", "backup", "--check", "-", input=contents).stdout
    for size in (*range(0, len(contents), 50), len(contents) - 1):
        assert covey("registry", "backup", "--check", "-", input=contents[:size]).exit_code == 10
    assert covey("registry", "backup", "-", "-o", "json").exit_code == 2


@pytest.mark.parametrize(("command", "hint"), [("export", "--prefix"), ("backup", "add a file name")])
def test_a_trailing_slash_does_not_create_a_file(covey, tmp_path, command, hint) -> None:
    result = covey("registry", command, f"{tmp_path}/app/")
    assert result.exit_code == 2
    assert hint in result.stderr
    assert not (tmp_path / "app").exists()


def test_backup_file_passes_check_and_is_not_overwritten(covey, bus, tmp_path) -> None:
    data = make_snapshot()
    serve_backup(bus, data)
    file = tmp_path / "night.backup"
    summary = json.loads(covey("registry", "backup", str(file), "-o", "json").stdout)["data"]
    assert (summary["cluster"], summary["revision"], summary["keys"]) == ({"name": "lab", "id": "c-1"}, 1, 2)
    assert summary["bytes"] == file.stat().st_size
    assert {options["node"] for options in bus.options[1:]} == {3}  # Parts come from the node that holds the snapshot.
    assert backup.read(file).store.get("/app/a") is not None
    calls = len(bus.calls)
    checked = covey("registry", "backup", "--check", str(file))
    assert (checked.exit_code, len(bus.calls)) == (0, calls)
    assert "lab (c-1)" in checked.stdout
    assert checked.stdout.endswith("the backup is intact\n")
    assert covey("registry", "backup", str(file)).exit_code == 5
    assert len(bus.calls) == calls
    file.write_bytes(file.read_bytes()[:-1])
    assert covey("registry", "backup", "--check", str(file)).exit_code == 10


def test_backup_follows_redirects_to_the_primary(covey, bus, tmp_path, monkeypatch) -> None:
    serve_backup(bus, make_snapshot())
    response = bus.responses["registry", "backup"]
    failures = [
        NotPrimary("node 1 does not lead", primary=2),
        NotPrimary("nobody leads", primary=0),
        NoService("no one"),
    ]
    failures += [NotPrimary("node 1 does not lead", primary=3)]
    bus.responses["registry", "backup"] = lambda **_: failures.pop(0) if failures else response
    assert covey("registry", "backup", str(tmp_path / "b")).exit_code == 0
    assert [options["node"] for options in bus.options[:5]] == [None, 2, None, None, 3]
    monkeypatch.setattr(recovery, "ELECTION_WAIT_SECONDS", 0.0)
    bus.responses["registry", "backup"] = NotPrimary("nobody leads", primary=0)
    assert covey("registry", "backup", str(tmp_path / "c")).exit_code == 6


def test_failed_backup_leaves_no_file(covey, bus, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(recovery, "ELECTION_WAIT_SECONDS", 0.0)
    file = tmp_path / "night.backup"
    for overrides, code in (
        ({"backup": NoQuorum("no primary answers")}, 6),
        ({"backup": Busy("another backup is being taken")}, 5),
        ({"backup_part": NotFound("held no more")}, 4),
        ({"backup_part": b"garbage"}, 10),
    ):
        serve_backup(bus, make_snapshot())
        bus.responses.update({("registry", verb): response for verb, response in overrides.items()})
        result = covey("registry", "backup", str(file))
        assert result.exit_code == code, result.stderr
        assert list(tmp_path.iterdir()) == []
