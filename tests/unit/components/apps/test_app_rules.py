"""The values that an `App` may have, and the users that a node runs it as."""

import os

import pytest
from covey.controllers.builtin.app.host_checks import NodeTraits, check_node, find_account, read_secrets
from covey.controllers.builtin.app.records import read_records, write_records
from covey.controllers.builtin.app.spec import parse_spec
from covey.errors import Failed

VALUES = {"Package": "sha256:00", "Run": "shop:app"}


def node(user, *, is_lab=False, is_inline=False):
    return NodeTraits(user, user == "root", is_lab, is_inline)


@pytest.mark.parametrize(
    ("user", "traits", "message"),
    [
        (None, node("root"), "needs a User"),
        (None, node("root", is_lab=True), "needs a User"),
        ("shop", node("covey"), "cannot start an app as shop"),
        ("root", node("covey"), "cannot start an app as root"),
        ("shop", node("root", is_inline=True), "inline"),
    ],
)
def test_a_node_refuses_an_app_that_would_get_more_rights_than_declared(user, traits, message):
    with pytest.raises(Failed, match=message):
        find_account(parse_spec("shop", VALUES | {"User": user}), traits)


def test_the_other_users_are_accepted():
    for user, traits in (("root", node("root")), (None, node("covey")), ("covey", node("covey"))):
        check_node(user, traits)


def test_only_the_lab_of_an_ordinary_user_ignores_a_user():
    spec = parse_spec("shop", VALUES | {"User": "no-such-user"})
    account = find_account(spec, node("alice", is_lab=True))
    assert (account.uid, account.groups) == (os.geteuid(), None)
    with pytest.raises(Failed, match="no user 'no-such-user'"):
        find_account(spec, node("root", is_lab=True))


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"Package": None}, "needs a Package"),
        ({"Run": "shop"}, "MODULE:NAME"),
        ({"Environment": {"A=B": "c"}}, "name of a variable"),
        ({"Environment": {"NOTIFY_SOCKET": "/x"}}, "sets NOTIFY_SOCKET itself"),
        ({"Environment": {"A": None}}, "no value"),
        ({"Environment": {"A": "\0"}}, "null character"),
        ({"Environment": {"A": {"file": "token"}}}, "absolute path"),
    ],
)
def test_invalid_values_are_refused(values, message):
    with pytest.raises(Failed, match=message):
        parse_spec("shop", VALUES | values)


def test_variables_that_are_not_text_are_json():
    spec = parse_spec("shop", VALUES | {"Environment": {"A": "x", "B": 1, "C": True, "D": {"n1": 80}}})
    assert spec.plain_variables == {"A": "x", "B": "1", "C": "true", "D": '{"n1": 80}'}


def test_a_secret_that_others_can_read_is_refused(tmp_path):
    path = tmp_path / "token"
    path.write_text("abc")
    path.chmod(0o644)
    with pytest.raises(Failed, match="others can read"):
        read_secrets(parse_spec("shop", VALUES | {"Environment": {"A": {"file": str(path)}}}))


def test_records_are_read_back_and_a_damaged_file_is_an_error(tmp_path):
    specs = {"shop": parse_spec("shop", VALUES)}
    assert read_records(tmp_path) == {}
    write_records(tmp_path, specs)
    assert read_records(tmp_path) == specs
    (tmp_path / "apps.json").write_text("{")
    with pytest.raises(Failed, match="cannot read"):
        read_records(tmp_path)
