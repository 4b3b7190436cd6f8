"""A package's manifest, and the nodes that it fits."""

import random

import pytest
from covey.controllers.packages.manifest import Need, decode_manifest
from covey.controllers.packages.platform import find_misfits, read_platform
from covey.errors import Failed
from support.packages import make_manifest, make_wheel


def test_a_manifest_and_its_chunks_give_back_the_wheel(tmp_path):
    path = make_wheel(tmp_path, "large", "1.0", {"large.bin": random.Random(1).randbytes(600_000)})
    manifest, contents = make_manifest(path)
    decoded = decode_manifest(contents[manifest.reference])
    assert len(decoded.chunks) == 3
    assert b"".join(contents[chunk] for chunk in decoded.chunks) == path.read_bytes()


@pytest.mark.parametrize(("data", "message"), [(b"text", "not a package"), (b'{"format": 2}', "has format 2")])
def test_another_content_is_no_manifest(data, message):
    with pytest.raises(Failed, match=message):
        decode_manifest(data)


def test_a_misfit_names_the_wheel_or_the_requirement(tmp_path):
    own = make_wheel(tmp_path, "own", "1.0", {})
    foreign = make_wheel(tmp_path, "foreign", "1.0", {}, tag="cp314-cp314-win_amd64")
    needs = [Need("pydantic", "<2", "own"), Need("python", ">=3.10", "own")]
    wheel, requirement = find_misfits(make_manifest(own, foreign, needs=needs)[0], read_platform())
    assert wheel.startswith(f"{foreign.name} is for another platform")
    assert requirement.startswith("own requires pydantic<2, and the node has 2.")
