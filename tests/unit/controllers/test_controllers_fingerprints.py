"""Built-in classes keep their released fingerprints, so nodes agree on them during a rolling upgrade."""

import pytest
from covey.controllers.schema.description import description_files, load_description

RELEASED = {
    "Adapter": "03930b5238ca328d",
    "FileSystem": "e9c5463ab9e92fc0",
    "Host": "ce9aaf2fb4d2915f",
    "Network": "755f52910ae46a86",
    "Process": "cebf936ea039922d",
    "Service": "fa07593923df00a2",
}


@pytest.mark.parametrize("name", RELEASED)
def test_fingerprint_matches_the_release(name: str) -> None:
    (path,) = description_files(f"covey.controllers.builtin.{name.lower()}")
    (description,) = load_description(path).classes
    assert (description.name, description.fingerprint) == (name, RELEASED[name])
