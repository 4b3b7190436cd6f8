"""Built-in classes keep their released fingerprints for rolling upgrades, unless their version is raised."""

import pytest
from covey.controllers.schema.description import description_files, load_description

RELEASED = {
    "Adapter": "03930b5238ca328d",
    "FileSystem": "e9c5463ab9e92fc0",
    "Host": "ce9aaf2fb4d2915f",
    "Network": "755f52910ae46a86",
    "Process": "cebf936ea039922d",
}


@pytest.mark.parametrize("name", RELEASED)
def test_fingerprint_matches_the_release(name: str) -> None:
    (path,) = description_files(f"covey.controllers.builtin.{name.lower()}")
    (description,) = load_description(path).classes
    assert (description.name, description.fingerprint) == (name, RELEASED[name])


def test_a_class_that_changed_since_the_release_has_a_higher_version() -> None:
    (path,) = description_files("covey.controllers.builtin.service")
    (description,) = load_description(path).classes
    assert description.version == 4, "earlier versions have other attributes, and rows are distinguished by version"
