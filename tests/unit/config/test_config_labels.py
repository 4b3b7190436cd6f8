"""Labels in a node file and on the command line, and the hints for selectors."""

from pathlib import Path

import pytest
from covey.cli.lab.labels import labels_by_number
from covey.config.labels import explain_no_match, matches
from covey.config.node import load_node
from covey.errors import InvalidFile, UsageError


def load_labels(directory: Path, text: str) -> dict[str, str]:
    file = directory / "node.yaml"
    file.write_text(f"security: {{mode: open}}\nnode:\n  name: n1\n  adapters: [127.1.0.1/16]\n  labels: {text}\n")
    return load_node(file).node.labels


def test_values_keep_their_text(tmp_path: Path) -> None:
    labels = load_labels(tmp_path, "{rack: 01, ssd: yes, gpu: True, os: 12.10, site: Zürich 2}")
    assert labels == {"rack": "01", "ssd": "yes", "gpu": "True", "os": "12.10", "site": "Zürich 2"}
    assert matches({"site": "Zu\N{COMBINING DIAERESIS}rich 2"}, labels)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[web]", "must be a mapping"),
        ("{role: }", "has no value"),
        ("{role=web}", "must consist of"),
        ("{role: [web, db]}", "a single value"),
        ('{role: "a\\tb"}', "unprintable"),
        (str({"role": "x" * 64}), "at most 63"),
        (str({f"k{number}": "v" for number in range(33)}), "at most 32"),
    ],
)
def test_invalid_labels_are_refused(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidFile, match=message):
        load_labels(tmp_path, text)


@pytest.mark.parametrize(
    ("selector", "hint"),
    [
        ({"role": "Web"}, "did you mean role=web?"),
        ({"roles": "web"}, "did you mean role=web?"),
        ({"role": "proxy"}, "are db, web"),
        ({"gpu": "yes"}, "add `gpu`"),
        ({"role": "db", "site": "a"}, "must have all"),
    ],
)
def test_a_selector_without_a_match_gets_a_hint(selector: dict[str, str], hint: str) -> None:
    assert hint in explain_no_match(selector, [{"role": "web", "site": "a"}, {"role": "db"}])[1]


def test_label_arguments_are_merged_by_node(tmp_path: Path) -> None:
    labels = labels_by_number(tmp_path, 3, ["n1,2:role=web", "1:site=Bonn, hall 2,rack=01"])
    assert labels == {1: {"role": "web", "site": "Bonn, hall 2", "rack": "01"}, 2: {"role": "web"}}


@pytest.mark.parametrize("argument", ["role=web", "n4:role=web", "n1:role", "n1:role=", "n1:role=a,role=b"])
def test_an_invalid_label_argument_is_refused(tmp_path: Path, argument: str) -> None:
    with pytest.raises(UsageError):
        labels_by_number(tmp_path, 3, [argument])
