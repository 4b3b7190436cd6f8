"""Every form of a key names the same resource."""

from typing import Any

import pytest
from covey.controllers.schema.key_notation import names_resource, to_key_text

ID = "1-0123456789ab"
KEY = {"Port": 5432, "Name": "a,b"}


@pytest.mark.parametrize(
    "key", [ID, "5432,a,b", "Port=5432,Name=a,b", "Name=a,b, Port=5432", {"Name": "a,b", "Port": 5432}]
)
def test_each_form_names_the_resource(key: Any) -> None:
    assert names_resource(to_key_text("Database", key), ID, KEY)


@pytest.mark.parametrize("key", ["", 5432, "a,b,5432", {"Port": 5432}, "Name=a,Port=5432,b", KEY | {"Other": 1}])
def test_a_partial_or_different_key_does_not(key: Any) -> None:
    assert not names_resource(to_key_text("Database", key), ID, KEY)


@pytest.mark.parametrize("key", [ID, "web", "web.service", "Name=web", {"Name": "web"}])
def test_the_suffix_of_a_service_is_optional(key: Any) -> None:
    assert names_resource(to_key_text("Service", key), ID, {"Name": "web.service"})
