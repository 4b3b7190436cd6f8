"""The `File` controller, on real files and with a fake node."""

import ctypes
import errno
import hashlib
import os
import re
import stat
import struct
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.components.resources.change_roles import require_role
from covey.components.resources.messages import ChangeRequest
from covey.controllers.builtin.file import File, changes, location, selinux, store, templates
from covey.controllers.runtime.options import create_controller
from covey.controllers.schema.description import load_description
from covey.testing import FakeNode

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change owners")


class Host:
    """A controller, with the part of the engine that sets what differs. It also receives the pushed reports."""

    def __init__(self, directory: Path) -> None:
        (directory / "state").mkdir()
        (directory / "etc").mkdir()
        self.node = FakeNode(state=str(directory / "state"))
        self.path = directory / "etc" / "site"
        self.pushed: list[Any] = []
        self.restart()

    def restart(self) -> None:
        controller = create_controller(File, node=self.node)
        assert isinstance(controller, File)
        self.controller = controller
        controller.recover()

    def declare(self, path: Path | str | None = None, **values: Any) -> None:
        values |= {name: self.node.store(values[name]) for name in ("Content", "Template") if name in values}
        self.resource = self.node.declare("File", key={"Path": str(path or self.path)}, **values)

    def reported(self) -> dict[str, Any] | None:
        return next(
            (dict(each.attributes) for each in self.controller.discover() if each.key == self.resource.key), None
        )

    def set(self, values: dict[str, Any]) -> None:
        self.controller.set(covey.Resource("File", self.resource.key, "", self.reported() or {}), values)

    def apply(self, path: Path | str | None = None, **values: Any) -> dict[str, Any]:
        """Declare and converge. Return the found values of what was set."""
        self.declare(path, **values)
        wanted, reported = dict(self.resource.attributes), self.reported()
        differing = {name: value for name, value in wanted.items() if reported and reported[name] != value}
        if reported is None:
            self.controller.define(self.resource, wanted)
        elif differing:
            self.set(differing)
        assert wanted.items() <= (self.reported() or {}).items()
        return {name: (reported or {})[name] for name in differing}

    def sweep(self, now: float = 0.0) -> list[Any]:
        self.pushed = []
        reporter: Any = self
        self.controller.sweep(reporter, now)
        return self.pushed

    def found(self, found: covey.Found) -> None:
        self.pushed.append(found.attributes)

    def gone(self, class_name: str, key: Any) -> None:
        self.pushed.append("gone")

    def saved(self) -> list[tuple[str, str]]:
        return sorted((each.suffix, each.read_text()) for each in Path(self.node.state).glob("files/saved/*/[0-9]*"))

    def secret(self, value: str) -> dict[str, str]:
        path = self.path.parent.parent / "password"
        covey.write_atomic(path, value.encode(), mode=0o600)
        return {"file": str(path)}


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.lstat().st_mode)


def test_a_node_without_files_stores_nothing(host: Host) -> None:
    assert host.controller.discover() == [] and host.sweep() == []
    assert list(Path(host.node.state).iterdir()) == []


def test_a_file_without_a_mode_becomes_private_when_a_private_key_is_written(host: Host) -> None:
    key = "-----BEGIN OPENSSH PRIVATE KEY-----"
    host.apply(Type="directory")
    host.apply(host.path / "content", Content=f"certificate\n{key}")
    host.apply(host.path / "template", Template="{{ key }}", Variables={"key": key})
    host.apply(host.path / "secret", Template="{{ key }}", Variables={"key": host.secret(key)})
    host.apply(host.path / "declared", Content=key, Mode="0640")
    covey.write_atomic(host.path / "existing", b"old", mode=0o644)
    host.apply(host.path / "existing", Content=key)
    covey.write_atomic(host.path / "unchanged", key.encode(), mode=0o644)
    host.apply(host.path / "unchanged", Content=key)
    modes = {each.name: mode_of(each) for each in host.path.iterdir()}
    private = dict.fromkeys(("content", "template", "secret", "existing"), 0o600)
    assert modes == private | {"declared": 0o640, "unchanged": 0o644}


def test_files_directories_and_links_are_created_with_safe_defaults(host: Host) -> None:
    host.apply(Type="directory")
    host.apply(host.path / "data", Content=b"\0\xff", Owner=str(os.geteuid()))
    host.apply(host.path / "empty", Mode="600")
    host.apply(host.path / "link", Target="data")
    assert [mode_of(host.path / name) for name in (".", "data", "empty")] == [0o755, 0o644, 0o600]
    assert (host.path / "link").read_bytes() == b"\0\xff"
    assert sorted(each.name for each in host.path.iterdir()) == ["data", "empty", "link"]


@pytest.mark.parametrize(
    ("path", "values", "message"),
    [
        ("etc/x", {}, "absolute"),
        ("{}/../x", {}, "extra slashes"),
        ("/{}", {}, "extra slashes"),
        ("{}/missing/x", {}, "does not exist"),
        ("{}", {"Content": "a", "Target": "b"}, "exclude each other"),
        ("{}", {"Content": "a", "Type": "directory"}, "cannot have a Content"),
        ("{}", {"Mode": "u+x"}, "octal"),
        ("{}", {"Type": "link"}, "needs a Target"),
        ("{}", {"Type": "absent", "Mode": "0644"}, "no other values"),
        ("{}", {"Validate": ["nginx -t"]}, "without a shell"),
        ("{}", {"Validate": ["visudo", "-cf", "%s"]}, "does not replace %s"),
        ("{}", {"Template": "{{ a.b }}", "Variables": {"a": {"b": {"flie": "/x"}}}}, "mapping cannot be printed"),
        ("{}", {"Owner": "no such user"}, "no user"),
        ("{}", {"Template": "", "Variables": {"nodes": 1}}, "cannot be named nodes"),
        ("{}", {"Template": b"\xff"}, "UTF-8"),
    ],
)
def test_bad_declarations_write_nothing(host: Host, path: str, values: dict[str, Any], message: str) -> None:
    with pytest.raises(covey.Failed, match=message):
        host.apply(path.format(host.path), **values)
    assert list(host.path.parent.iterdir()) == []


def test_the_state_directory_is_refused(host: Host) -> None:
    host.path.symlink_to(host.node.state)
    with pytest.raises(covey.Failed, match="state directory"):
        host.apply(host.path / "x", Content="a")


@as_root
def test_a_replacement_keeps_what_was_not_declared(host: Host) -> None:
    host.path.write_text("old")
    os.chown(host.path, 1234, 5678)
    entries = [(1, 6, 2**32 - 1), (2, 4, 4321), (4, 0, 2**32 - 1), (0x10, 4, 2**32 - 1), (0x20, 4, 2**32 - 1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    xattrs = {"user.note": b"kept", "system.posix_acl_access": acl}
    try:
        for name, value in xattrs.items():
            os.setxattr(host.path, name, value)
    except OSError:
        pytest.skip("the file system lacks extended attributes or ACLs")
    with host.path.open() as reader:
        host.apply(Content="new")
        assert reader.read() == "old"
    assert (host.path.stat().st_uid, host.path.stat().st_gid, mode_of(host.path)) == (1234, 5678, 0o644)
    assert {name: os.getxattr(host.path, name) for name in xattrs} == xattrs


@as_root
@pytest.mark.parametrize(
    ("values", "label"),
    [({"Content": "a"}, "file_t"), ({"Type": "directory"}, "dir_t"), ({"Type": "link", "Target": "x"}, "link_t")],
)
def test_a_new_entry_gets_the_selinux_label_of_its_final_name(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, values: dict[str, str], label: str
) -> None:
    """The real library reads the test's policy. A kernel without SELinux stores a label like any other attribute."""
    if Path("/sys/fs/selinux/enforce").exists():
        pytest.skip("the host has a policy of its own")
    try:
        os.setxattr(tmp_path, "security.selinux", b"u:r:other_t")
        ctypes.CDLL("libselinux.so.1").selinux_set_policy_root(bytes(tmp_path))
    except OSError:
        pytest.skip("needs libselinux, and a file system that stores labels")
    rules = tmp_path / "contexts/files/file_contexts"
    rules.parent.mkdir(parents=True)
    rules.write_text(f"{host.path} -- u:r:file_t\n{host.path} -d u:r:dir_t\n{host.path} -l u:r:link_t\n")
    monkeypatch.setattr(selinux, "_ENFORCE_FILE", rules)

    host.apply(**values)
    assert os.getxattr(host.path, "security.selinux", follow_symlinks=False) == f"u:r:{label}\0".encode()
    without_rule = host.path.with_name("other")
    host.apply(without_rule, **values)
    assert "security.selinux" not in os.listxattr(without_rule, follow_symlinks=False)


@as_root
def test_a_new_owner_changes_neither_a_links_target_nor_gains_setuid(host: Host) -> None:
    host.apply(Content="program", Mode="4755")
    host.apply(host.path.with_name("link"), Target="site", Owner="1234")
    assert host.path.stat().st_uid == 0
    host.apply(Content="another", Owner="1234")
    assert mode_of(host.path) == 0o755


@pytest.mark.parametrize("control", ["mode", pytest.param("link", marks=as_root), pytest.param("owner", marks=as_root)])
def test_a_link_that_another_user_controls_is_refused(host: Host, tmp_path: Path, control: str) -> None:
    (tmp_path / "real").mkdir()
    host.path.symlink_to("../real")
    host.apply(host.path / "x", Content="trusted")
    if control == "mode":
        host.path.parent.chmod(0o777)
    else:
        os.lchown(host.path if control == "link" else host.path.parent, 1234, -1)
    with pytest.raises(covey.Failed, match="another user controls"):
        host.apply(host.path / "x", Content="redirected")
    assert (tmp_path / "real" / "x").read_text() == "trusted"


def test_one_file_cannot_be_declared_by_two_paths(host: Host) -> None:
    host.apply(Content="a")
    host.path.with_name("alias").symlink_to(".")
    with pytest.raises(covey.Failed, match="also declared"):
        host.apply(host.path.with_name("alias") / "site", Content="b")


def test_a_link_at_the_path_is_replaced_and_can_be_put_back(host: Host) -> None:
    host.path.with_name("available").write_text("default")
    host.path.symlink_to("available")
    found = host.apply(Content="new", Mode="0640")
    assert not host.path.is_symlink() and host.path.with_name("available").read_text() == "default"
    host.set(found)
    assert host.path.readlink() == Path("available")


@pytest.mark.parametrize("create", [os.mkfifo, os.mkdir, lambda path: path.write_bytes(bytes(2000))])
def test_what_cannot_be_saved_is_left_alone(host: Host, create: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(location, "MAX_FOUND_BYTES", 1000)
    create(host.path)
    before = host.path.lstat()
    with pytest.raises(covey.Failed, match=r"does not replace|cannot be saved"):
        host.apply(Content="new")
    host.set({"Content": (host.reported() or {})["Content"]})
    assert host.path.lstat() == before


def test_other_hard_links_are_never_changed(host: Host) -> None:
    other = host.path.with_name("other")
    covey.write_atomic(other, b"old", mode=0o600)
    host.path.hardlink_to(other)
    with pytest.raises(covey.Failed, match="hard links"):
        host.apply(Mode="0644")
    host.apply(Content="new", Mode="0644")
    assert (other.read_text(), mode_of(other)) == ("old", 0o600)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS, errno.EBUSY])
def test_a_failed_replacement_leaves_only_the_old_file(
    host: Host, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise OSError(number, os.strerror(number))

    host.apply(Content="old")
    monkeypatch.setattr(os, "rename", fail)
    with pytest.raises(covey.Failed, match=os.strerror(number)):
        host.apply(Content="new")
    assert [each.read_text() for each in host.path.parent.iterdir()] == ["old"]


def test_a_token_hides_the_content_and_puts_it_back_after_a_restart(host: Host) -> None:
    covey.write_atomic(host.path, b"found", mode=0o640)
    found = host.apply(Content="new", Mode="0644")
    assert found["Content"].startswith("found:") and hashlib.sha256(b"found").hexdigest()[:8] not in found["Content"]
    host.restart()
    host.set(found)
    assert (host.path.read_text(), mode_of(host.path)) == ("found", 0o640)
    assert found.items() <= (host.reported() or {}).items()
    assert host.apply(Content="newer")["Content"] != found["Content"]
    with pytest.raises(covey.Failed, match="no saved copy"):
        host.set({"Content": "found:../../key"})


def test_saved_copies_are_private_and_bounded(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_COPIES", {"original": 1, "edited": 2, "previous": 1})
    for text in ("first", "edit 1", "edit 2", "edit 3"):
        host.path.write_text(text)
        host.apply(Content="a")
    for text in "bcd":
        host.apply(Content=text)
    assert host.saved() == [(".edited", "edit 2"), (".edited", "edit 3"), (".original", "first"), (".previous", "c")]
    assert mode_of(Path(host.node.state, "files")) == 0o700
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 1)
    host.apply(Content="e")
    assert host.saved() == [(".original", "first"), (".previous", "d")]


def edit_files(host: Host, names: str) -> list[Path]:
    """Let covey create files, and give each ten bytes that covey has not written."""
    paths = [host.path.with_name(name) for name in names]
    for path in paths:
        host.apply(path, Content="")
        path.write_text(path.name * 10)
    return paths


def preview_losses(host: Host, paths: list[Path], **values: Any) -> list[bool]:
    resources = [covey.Resource("File", {"Path": str(path)}, "", values) for path in paths]
    proposal = covey.Proposal(declared=resources)
    return [bool(host.controller.preview(resource, proposal).loss) for resource in resources]


@pytest.mark.parametrize("is_planned", [True, False])
def test_the_copy_of_a_removed_file_goes_only_if_a_plan_has_said_so(
    host: Host, monkeypatch: pytest.MonkeyPatch, is_planned: bool
) -> None:
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 25)
    paths = edit_files(host, "abcd")
    if is_planned:
        assert preview_losses(host, paths, Type="absent") == [False, False, True, True]
    for path in reversed(paths):
        host.apply(path, Type="absent")
    assert {text[0] for _, text in host.saved()} == set("ab" if is_planned else "abcd")
    assert preview_losses(host, edit_files(host, "e"), Type="absent") == [True], "the earlier copies count too"


def test_replacing_more_edited_contents_than_can_be_saved_is_a_loss(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 25)
    paths = edit_files(host, "abc")
    content = host.node.store("new")
    assert preview_losses(host, paths, Content=content) == [True] * 3
    assert preview_losses(host, paths, Mode="0600") == [False] * 3
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 30)
    assert preview_losses(host, paths, Content=content) == [False] * 3


def test_an_original_is_kept_beyond_the_limit(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 1)
    host.path.write_text("theirs")
    assert preview_losses(host, [host.path], Type="absent") == [False]


def test_only_the_last_removed_files_and_the_originals_keep_their_copies(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MAX_UNLISTED_HISTORIES", 1)
    host.path.with_name("found").write_text("first")
    saved = Path(host.node.state, "files", "saved")
    for second, name in enumerate(("listed", "found", "old", "last")):
        host.apply(host.path.with_name(name), Content=name)
        host.node.declarations.clear()
        if name != "listed":
            host.controller.undefine(host.resource)
        os.utime(next(saved.glob(f"{name}-*")), (second, second))
    host.controller.discover()
    assert sorted(each.name.partition("-")[0] for each in saved.iterdir()) == ["found", "last", "listed"]
    host.controller.restore(host.resource, "removal")
    assert host.path.with_name("last").read_text() == "last"


def test_a_released_file_stays_until_it_is_undefined(host: Host) -> None:
    host.apply(Type="directory")
    directory = host.resource
    host.apply(host.path / "x", Content="a")
    host.node.declarations.clear()
    host.restart()
    assert len(host.controller.discover()) == 2
    with pytest.raises(covey.ResourceStays, match="not empty"):
        host.controller.undefine(directory)
    host.controller.undefine(host.resource)
    host.controller.undefine(directory)
    assert host.controller.discover() == [] and not host.path.exists() and (".previous", "a") in host.saved()


def test_a_sweep_reports_each_edit_once(host: Host) -> None:
    host.apply(Content="aaa")
    assert host.sweep() == []
    host.path.write_text("bbb")
    assert host.sweep()[0]["Content"].startswith("found:") and host.sweep() == []
    host.path.unlink()
    assert host.sweep() == ["gone"]


@pytest.mark.parametrize("argument", ["{path}", "in place"])
def test_rejected_content_does_not_stay(host: Host, argument: str) -> None:
    validate = ["grep", "-q", "good", argument.replace("in place", str(host.path))]
    with pytest.raises(covey.Failed, match="grep rejected"):
        host.apply(Content="bad", Validate=validate)
    assert not host.path.exists()
    host.apply(Content="good", Validate=validate)
    with pytest.raises(covey.Failed, match="grep rejected"):
        host.apply(Content="bad", Validate=validate)
    assert [each.read_text() for each in host.path.parent.iterdir()] == ["good"]


def test_a_crash_during_validation_is_undone_at_the_next_start(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.apply(Content="good")
    with monkeypatch.context() as crash, pytest.raises(covey.Failed):
        crash.setattr(changes.Changer, "_undo_replacement", lambda *_: None)
        host.apply(Content="bad", Validate=["false"])
    assert host.path.read_text() == "bad" and (host.reported() or {})["Content"].startswith("found:")
    host.path.with_name(f".covey-{hashlib.sha256(b'site').hexdigest()[:16]}~").touch()
    host.restart()
    assert [each.read_text() for each in host.path.parent.iterdir()] == ["good"]


def test_a_changed_unit_is_reloaded_until_that_succeeds(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = f'#!/bin/sh\n[ -e {tmp_path}/up ] && echo "$3" >> {tmp_path}/calls\n'
    covey.write_atomic(tmp_path / "systemctl", script.encode(), mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(changes, "SYSTEMD_MARKER", tmp_path)
    monkeypatch.setattr(changes, "UNIT_DIRECTORIES", (f"{host.path.parent}/",))
    with pytest.raises(covey.Failed, match="daemon-reload"):
        host.apply(Content="a")
    (tmp_path / "up").touch()
    host.restart()
    host.restart()
    host.apply(Content="b")
    host.apply(Content="b", Mode="0600")
    host.apply(tmp_path / "other", Content="c")
    assert (tmp_path / "calls").read_text() == "daemon-reload\n" * 2


@pytest.mark.slow
def test_a_template_follows_the_members_after_a_quiet_period(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def set_online(online: bool) -> None:
        host.node.member_list[:] = [
            covey.Member("n1", "192.0.2.1", True, 1),
            covey.Member("n2", "192.0.2.2", online, 2),
        ]

    def lose_quorum(_: FakeNode) -> None:
        raise covey.Retry("no quorum")

    set_online(True)
    template = "{{ node.name }} {{ text }}{% for each in nodes if each.online %} {{ each.address }}{% endfor %}\n"
    host.apply(Template=template, Variables={"text": "{{ 1 + 1 }}"})
    assert host.path.read_text() == "n1 {{ 1 + 1 }} 192.0.2.1 192.0.2.2\n"
    assert host.apply(Template=template, Variables={"text": "{{ 1 + 1 }}", "unused": 1}) == {}
    set_online(False)
    assert host.sweep(0) == []
    with monkeypatch.context() as partition:
        partition.setattr(FakeNode, "members", lose_quorum)
        assert host.sweep(50) == []
    assert host.sweep(51) == host.sweep(52) == []
    assert host.sweep(53)[0]["Template"].startswith("found:outdated:")


@pytest.mark.slow
def test_labels_are_found_by_name_and_are_no_part_of_a_whole_node(host: Host) -> None:
    host.node.member_list[:] = [covey.Member("n1", "a", True, 1, {"role": "web"}), covey.Member("n2", "b", True, 2)]
    expected = {
        "node.labels.role ~ node['labels']['role'] ~ node.get('labels').role": "webwebweb",
        "nodes | selectattr('labels.role', 'eq', 'web') | map(attribute='name') | join": "n1",
        "nodes[1].labels.role | default('none')": "none",
        "node.labels | to_yaml | trim": "{role: web}",
        "node": "{'address': 'a', 'name': 'n1'}",
        "node | to_yaml | trim": "{address: a, name: n1}",
        "nodes[0] | tojson": '{"address": "a", "name": "n1", "online": true}',
        "node | join(' ')": "address name",
    }
    host.apply(Template="".join("{{ " + each + " }}\n" for each in expected), Syntax="ansible")
    assert host.path.read_text().splitlines() == list(expected.values())
    with pytest.raises(covey.Failed, match="the node has no label 'site'"):
        host.apply(Template="{{ node.labels.site }}")


def test_inputs_that_keep_changing_are_used_after_a_bound() -> None:
    node = FakeNode()
    inputs = templates.Inputs(node)
    inputs.get("members")
    settled = []
    for second in range(12):
        node.member_list[:] = [covey.Member("n1", str(second))]
        settled.append(inputs.poll(second))
    assert settled.index(True) == templates.MAX_DELAY_SECONDS


@pytest.mark.slow
def test_a_bad_template_fails_alone(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(templates, "MAX_CPU_SECONDS", 0.3)
    errors = {
        "\n{{ missing }}": "line 2: 'missing' is undefined",
        "{{ [missing] }}": "undefined",
        "{% if %}": "line 1: Expected an expression",
        "{% include 'other' %}": "line 1: a template cannot include, import or extend another, such as 'other'",
        "{% include ['a', 'b'] ignore missing %}": "copy the text into it",
        "{% from 'other' import a %}": "copy the text into it",
        "{% extends 'other' %}": "copy the text into it",
        "{{ ''.__class__ }}": "unsafe",
        "{{ [1] | select }}": "cannot be printed",
        "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}": "takes more than",
        "{{ 'a' * 2000000 }}": "larger than",
        "{{ ('a' * 10**10) | length }}": "memory",
    }
    for number, template in enumerate(errors):
        host.declare(f"{host.path}{number}", Template=template)
    host.apply(Template="{{ 1 + 1 }}\r\n")
    assert host.path.read_bytes() == b"2\r\n"
    for number, (template, message) in enumerate(errors.items()):
        with pytest.raises(covey.Failed, match=message):
            host.apply(f"{host.path}{number}", Template=template)


@pytest.mark.slow
def test_a_secret_is_private_and_appears_in_no_diff(host: Host) -> None:
    host.path.write_text("public")
    template = "user app\npassword {{ password | upper }}\n"
    host.apply(Template=template, Variables={"password": host.secret("first-secret")})
    assert (host.path.read_text(), mode_of(host.path)) == ("user app\npassword FIRST-SECRET\n", 0o600)
    host.secret("second-secret")
    assert host.sweep(0) == [] and len(host.sweep(2)) == 1
    assert host.controller.diff(host.resource)["Diff"].endswith(" user app\n-<redacted>\n+<redacted>\n")
    host.restart()
    host.declare(Content="user app\n")
    host.reported()
    assert host.controller.diff(host.resource)["Diff"].endswith(" user app\n-<redacted>\n")


@pytest.mark.slow
def test_an_exposed_secret_is_protected_without_a_new_rendering(host: Host) -> None:
    host.apply(Template="{{ password }}", Variables={"password": host.secret("first-secret")})
    host.secret("second-secret")
    host.path.chmod(0o644)
    host.restart()
    found = (host.reported() or {})["Template"]
    assert found.startswith("found:exposed:")
    host.set({"Template": found})
    assert (host.path.read_text(), mode_of(host.path)) == ("first-secret", 0o600)


@pytest.mark.slow
def test_an_undo_gives_a_public_rendering_its_mode_back(host: Host) -> None:
    host.apply(Template="public")
    found = host.apply(Template="{{ password }}", Variables={"password": host.secret("first-secret")})
    host.set({"Template": found["Template"]})
    assert (host.path.read_text(), mode_of(host.path)) == ("public", 0o644)


@pytest.mark.slow
@pytest.mark.parametrize(
    "values",
    [
        {"Template": "{{ {}[password | upper] }}"},
        {"Template": "{{ password | upper }}", "Validate": ["sh", "-c", "cat {path} >&2; exit 1"]},
    ],
)
def test_a_secret_appears_in_no_error(host: Host, values: dict[str, Any]) -> None:
    with pytest.raises(covey.Failed) as raised:
        host.apply(Variables={"password": host.secret("hunter-two")}, **values)
    assert "hunter" not in f"{raised.value.message} {raised.value.hint}".lower()


def test_a_secret_file_must_be_private(host: Host) -> None:
    secret = host.secret("hunter-two")
    Path(secret["file"]).chmod(0o644)
    with pytest.raises(covey.Failed, match="others can read"):
        host.apply(Template="{{ password }}", Variables={"password": secret})


def test_a_diff_shows_an_edit(host: Host) -> None:
    host.apply(Content="a\nb\n")
    host.path.write_text("a\nc\n")
    assert host.controller.diff(host.resource)["Diff"].endswith("@@\n a\n-c\n+b\n")


def test_only_an_admin_can_see_a_diff() -> None:
    [description] = load_description(Path(changes.__file__).with_name("file.yaml")).classes
    require_role(ChangeRequest("run", "File", "id", {}, action="Diff", role=covey.Role.ADMIN), description)
    with pytest.raises(covey.Denied, match="Diff of File requires the role admin"):
        require_role(ChangeRequest("run", "File", "id", {}, action="Diff", role=covey.Role.OPERATOR), description)
    assert description.actions[0].result[0].sensitive, "so that taps and the action history omit it"


@pytest.mark.slow
def test_the_validator_finds_what_would_fail_on_any_host(host: Host) -> None:
    for number, values in enumerate([{"Template": "{{ node.name }}"}, {"Template": "{{"}, {"Mode": "9"}]):
        host.declare(f"{host.path}{number}", **values)
    accepted, syntax, mode = host.controller.check_declarations(host.node.declared("File"))
    assert accepted == "" and syntax.startswith("Template: line 1") and "octal" in mode


def test_the_validator_renders_a_template_that_is_the_same_on_all_nodes(host: Host) -> None:
    for number, template in enumerate(["\n{{ prot }}", "{{ slip }}", "{{ slip | tojson }}{{ other | default(1) }}"]):
        host.declare(f"{host.path}{number}", Template=template, Variables={"slip": {"flie": "/x"}})
    undefined, mapping, accepted = host.controller.check_declarations(host.node.declared("File"))
    assert undefined == "Template: line 2: 'prot' is undefined" and "a mapping" in mapping and accepted == ""


@pytest.mark.slow
def test_a_secret_that_all_users_can_read_is_made_private_again(host: Host) -> None:
    values = {"Template": "{{ password }}", "Variables": {"password": host.secret("secret")}}
    host.apply(**values)
    host.path.chmod(0o640)
    assert host.apply(**values) == {}
    host.path.chmod(0o644)
    assert "outdated" not in host.apply(**values)["Template"] and mode_of(host.path) == 0o600
    host.apply(**values, Mode="0644")
    assert mode_of(host.path) == 0o644


def test_a_directory_is_put_back_with_its_mode(host: Host) -> None:
    host.path.mkdir(0o700)
    host.set(host.apply(Type="absent"))
    assert (host.path.is_dir(), mode_of(host.path)) == (True, 0o700)


def test_an_absent_path_is_removed_and_can_be_put_back(host: Host) -> None:
    host.path.symlink_to("default")
    found = host.apply(Type="absent")
    assert not host.path.is_symlink() and host.saved() == [(".original", "default")]
    host.set(found)
    assert host.path.readlink() == Path("default")
    assert host.apply(host.path.parent / "no" / "directory", Type="absent") == {}
    with pytest.raises(covey.Failed, match="not empty"):
        host.apply(host.path.parent, Type="absent")
    assert host.controller.restore(host.resource, "original")["Type"] == "directory"


@pytest.mark.parametrize("removal", ["undefine", "absent", "by hand"])
def test_an_adopted_file_comes_back_with_the_mode_that_it_had(host: Host, removal: str) -> None:
    covey.write_atomic(host.path, b"found", mode=0o640)
    host.apply(Content="one")
    if removal == "undefine":
        host.controller.undefine(host.resource)
    elif removal == "absent":
        host.apply(Type="absent")
    else:
        host.path.unlink()
    host.apply(Content="one")
    assert mode_of(host.path) == 0o640


def test_other_content_at_an_undefined_path_is_a_new_file(host: Host) -> None:
    covey.write_atomic(host.path, b"found", mode=0o666)
    host.apply(Content="one")
    host.controller.undefine(host.resource)
    host.apply(Content="two")
    assert mode_of(host.path) == 0o644


def test_the_original_mode_outlasts_the_return_of_the_original_content(host: Host) -> None:
    covey.write_atomic(host.path, b"found", mode=0o640)
    host.apply(Mode="0600")
    found = host.apply(Mode="0600", Content="one")
    host.declare(Mode="0600")
    host.set(found)
    assert (host.path.read_text(), mode_of(host.path)) == ("found", 0o600)
    host.controller.restore(host.resource, "original")
    assert (host.path.read_text(), mode_of(host.path)) == ("found", 0o640)


def test_a_file_that_stays_gets_only_its_mode_back(host: Host) -> None:
    covey.write_atomic(host.path, b"found", mode=0o640)
    host.apply(Content="one")
    host.apply(Mode="0600")
    host.path.write_text("the application's data")
    with pytest.raises(covey.ResourceStays):
        host.controller.undefine(host.resource)
    host.controller.restore(host.resource, "original")
    assert (host.path.read_text(), mode_of(host.path)) == ("the application's data", 0o640)


@pytest.mark.parametrize("first", [None, "first"])
@pytest.mark.parametrize("by_hand", [None, "by hand"])
def test_what_is_written_between_two_declarations_is_the_original(host: Host, first: Any, by_hand: Any) -> None:
    if first:
        host.path.write_text(first)
    host.apply(Content="one")
    host.declare()
    host.reported()
    if by_hand:
        host.path.write_text(by_hand)
    host.apply(Content="two")
    if first:
        assert (".original", first) in host.saved()
    host.controller.restore(host.resource, "original")
    assert (host.path.read_text() if host.path.exists() else None) == (by_hand or first)
    host.controller.restore(host.resource, "removal")
    assert host.path.read_text() == "two"


@pytest.mark.parametrize("first", [None, "first"])
@pytest.mark.parametrize("released", [None, "one", "by hand"])
def test_a_path_is_adopted_although_no_discovery_has_seen_its_release(host: Host, first: Any, released: Any) -> None:
    if first:
        host.path.write_text(first)
    host.apply(Content="one")
    host.path.unlink()
    if released:
        host.path.write_text(released)
    host.controller.save(host.resource, "original")
    host.apply(Content="two")
    host.controller.restore(host.resource, "original")
    assert (host.path.read_text() if host.path.exists() else None) == released


def test_a_released_mode_is_adopted(host: Host) -> None:
    covey.write_atomic(host.path, b"found", mode=0o666)
    host.apply(Mode="0600")
    host.controller.save(host.resource, "original")
    host.apply(Mode="0640")
    host.controller.restore(host.resource, "original")
    assert mode_of(host.path) == 0o600


@pytest.mark.parametrize(("contents", "original"), [(["two"], "first"), (["two", "three"], "two")])
def test_an_original_from_an_earlier_release_outlasts_only_the_first_save(
    host: Host, contents: list[str], original: str
) -> None:
    host.path.write_text("first")
    host.apply(Content="one")
    store.Store(Path(host.node.state, "files")).update_history(str(host.path), format=2)
    for content in contents:
        host.controller.save(host.resource, "original")
        host.apply(Content=content)
    host.controller.restore(host.resource, "original")
    assert host.path.read_text() == original


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "variables", "message"),
    [
        ("{% for k in a.rules %}{{ k }}{% endfor %}", {"a": {"rules": {"z": 1, "b": 2}}}, "warning: .*keys of a.rules"),
        ("{{ rules | dictsort }} {{ rules | tojson }}", {"rules": {"z": 1, "b": 2}}, "$"),
        ("{% if node.labels.canary %}x{% endif %}", {}, "warning: .*`canary: false` counts as true"),
        ("{{ 'yes' if passwords else 'no' }}", {"passwords": "no"}, "warning: .*passwords is a word.*Syntax: ansible"),
        ("Passwords {{ passwords }}", {"passwords": "no"}, "$"),
        ("a\nrun \\\n{% if x %}\n-x \\\n{% endif %}\n-y", {"x": True}, "warning: Template: line 3: a block leaves"),
        ("run \\\n{% if x -%}\n-x \\\n{% endif -%}\n-y", {"x": True}, "$"),
        ("{{ 'a' ~ banner }}", {"banner": None}, "warning: .*banner is empty"),
        ("{{ 'None' if banner is none }}{{ banner or '' }}", {"banner": "a"}, "$"),
        ("tcp_nodelay {{ typo }}", {}, "Template: line 1: 'typo' is undefined"),
        ("{{ node.name }}\n{{ typo }}", {}, "Template: line 2: 'typo' is undefined"),
        ("{{ node.name }} {{ a + 1 }}", {"a": []}, "Template: line 1: can only concatenate"),
        ("{{ ports[node.name] }}", {"ports": {"db1": 1}}, "$"),
        ("{% if node.name == 'db1' %}{{ a }}{% else %}{{ b }}{% endif %}", {"a": 1}, "$"),
        ("{{ secret.split(':')[1] }}", {"secret": {"file": "/etc/secret"}}, "$"),
        ("{{ 1 | bool }}", {}, "Template: line 1: No filter named 'bool'; `Syntax: ansible` has it"),
        ("{{ ansible_managed }}", {}, ".*`Syntax: ansible` has it"),
    ],
)
def test_a_check_names_what_the_author_did_not_mean(host: Host, template: str, variables: Any, message: str) -> None:
    host.declare(Template=template, Variables=variables)
    assert re.match(message, host.controller.check_declarations(host.node.declared("File"))[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "value", "warns"),
    [
        ("{{ a }}", "{{ ansible_processor_vcpus | default(1) }}", True),
        ("{{ a | upper }}", '{{- lookup("env", "x") }}', True),
        ("{{ a.b | join }}", {"b": ["{% if x %}1{% endif %}"]}, True),
        ("{{ {'db1': a}[node.name] }}", "{{ b }}", True),
        ("{{ a }}", "{{ .Name }} {{ $labels.instance }} ${#array}", False),
        ("unused", "{{ b }}", False),
    ],
)
def test_a_value_that_ansible_would_render_gives_a_warning(host: Host, template: str, value: Any, warns: bool) -> None:
    host.declare(Template=template, Variables={"a": value}, Syntax="ansible")
    (message,) = host.controller.check_declarations(host.node.declared("File"))
    assert message.startswith("warning: Template: the variable a is not rendered") if warns else message == ""


def test_a_key_that_does_not_fit_its_certificate_stays_out_until_the_certificate_changes(host: Host) -> None:
    key, certificate, motd = (host.path.with_name(name) for name in ("key", "certificate", "motd"))
    validate = ["cmp", str(key), str(certificate)]
    host.apply(key, Content="1")
    host.apply(certificate, Content="1", Validate=validate)
    for _ in range(2):  # The second time, an unrelated file is about to change too.
        with pytest.raises(covey.Failed, match="cmp, which validates another file"):
            host.apply(key, Content="2")
        assert key.read_text() == "1"
        host.declare(motd, Content="hello")
    host.apply(motd, Content="hello")
    host.declare(certificate, Content="2", Validate=validate)
    host.apply(key, Content="2")
    host.apply(certificate, Content="2", Validate=validate)


def test_a_mode_that_the_command_of_another_file_rejects_is_taken_back(host: Host) -> None:
    script = host.path.with_name("script")
    host.apply(script, Content="a", Mode="0755")
    host.apply(Content="a", Validate=["test", "-x", str(script)])
    for _ in range(2):
        with pytest.raises(covey.CoveyError, match="test"):
            host.apply(script, Content="a", Mode="0644")
        assert mode_of(script) == 0o755


@pytest.mark.parametrize(
    ("mode_at_start", "expected"),
    [(0o664, 0o755), (0o644, 0o755), (0o700, 0o700)],
    ids=["changed", "half changed", "repaired by hand"],
)
def test_a_mode_whose_validation_was_interrupted_is_undone_at_the_next_start(
    host: Host, monkeypatch: pytest.MonkeyPatch, mode_at_start: int, expected: int
) -> None:
    script = host.path.with_name("script")
    host.apply(script, Content="a", Mode="0755")
    host.apply(Content="a", Validate=["test", "-x", str(script)])
    with monkeypatch.context() as crash, pytest.raises(covey.Failed, match="test"):
        crash.setattr(changes.Changer, "_undo_permissions", lambda *_: None)
        host.apply(script, Content="a", Mode="0664")
    assert mode_of(script) == 0o664
    script.chmod(mode_at_start)
    host.restart()
    assert mode_of(script) == expected


def test_a_validated_mode_outlasts_a_restart(host: Host) -> None:
    script = host.path.with_name("script")
    host.apply(script, Content="a", Mode="0755")
    host.apply(Content="a", Validate=["test", "-x", str(script)])
    host.apply(script, Content="a", Mode="0750")
    host.restart()
    assert mode_of(script) == 0o750


def test_a_command_that_fails_already_does_not_block_other_files(host: Host) -> None:
    flag = host.path.with_name("flag")
    flag.touch()
    host.apply(Content="site", Validate=["test", "-e", str(flag)])
    flag.unlink()
    host.apply(host.path.with_name("motd"), Content="hello")


@pytest.mark.slow
def test_one_file_with_a_key_and_its_certificate_changes_only_when_both_fit(host: Host) -> None:
    secrets = {name: host.path.parent.parent / name for name in ("key", "certificate")}
    values = {
        "Template": "{{ key }}\n{{ certificate }}\n",
        "Variables": {name: {"file": str(path)} for name, path in secrets.items()},
        "Validate": ["sh", "-c", f"test $(uniq {host.path} | wc -l) = 1"],
    }

    def renew(name: str, text: str) -> None:
        covey.write_atomic(secrets[name], text.encode(), mode=0o600)
        host.restart()

    renew("key", "1")
    renew("certificate", "1")
    host.apply(**values)
    renew("key", "2")
    with pytest.raises(covey.Failed, match="rejected"):
        host.apply(**values)
    assert host.path.read_text() == "1\n1\n"
    renew("certificate", "2")
    host.apply(**values)
    assert host.path.read_text() == "2\n2\n"


@pytest.mark.slow
def test_a_set_difference_is_sorted_and_a_target_may_look_like_a_token(host: Host) -> None:
    names = dict.fromkeys("hgfedcba")
    host.apply(
        Template="{{ (a.keys() - ['c']) | join }} {{ (a.keys() - []).union('z') | join }}", Variables={"a": names}
    )
    assert host.path.read_text() == "abdefgh abcdefghz"
    host.apply(host.path.with_name("link"), Target="found:abc")
    assert host.path.with_name("link").readlink() == Path("found:abc")


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "line"), [(0o640, "-<redacted>"), (0o644, "-password=abc")])
def test_a_plan_hides_the_lines_of_somebody_elses_private_file(host: Host, mode: int, line: str) -> None:
    covey.write_atomic(host.path, b"password=abc\n", mode=mode)
    host.declare(Template="new\n")
    assert host.controller.diff(host.resource)["Diff"].splitlines()[-2:] == [line, "+new"]
