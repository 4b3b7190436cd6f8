"""A shipped controller starts without the options that belong to another of its versions."""

import covey
import pydantic
from covey.controllers.runtime.options import create_controller, split_unknown_options


class Retries(pydantic.BaseModel, extra="forbid"):
    count: int = 0


class Options(pydantic.BaseModel, extra="forbid"):
    region: str = ""
    retries: list[Retries] = []


class Strict(covey.Controller):
    options: Options


class Plain(covey.Controller):
    pass


def test_unknown_options_are_left_out_at_any_depth(tmp_path):
    options = {"region": "eu", "zone": "a", "retries": [{"count": 2, "delay": 1}]}
    known, unknown = split_unknown_options(Strict, options, tmp_path)
    assert sorted(unknown) == ["retries.0.delay", "zone"]
    assert create_controller(Strict, known).options == Options(region="eu", retries=[Retries(count=2)])
    assert options["retries"] == [{"count": 2, "delay": 1}]


def test_an_invalid_value_of_a_known_option_stays(tmp_path):
    assert split_unknown_options(Strict, {"region": 1}, tmp_path) == ({"region": 1}, [])


def test_a_controller_without_options_gets_none(tmp_path):
    assert split_unknown_options(Plain, {"zone": "a"}, tmp_path) == ({}, ["zone"])
