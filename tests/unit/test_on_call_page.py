"""docs/operate/on-call.md covers each built-in alert and each state of a rollout."""

import re
from pathlib import Path

from covey.components.interfaces.rollouts import ROLLOUT_STATES
from covey.components.management.alerts.models.built_in_conditions import DEFINITIONS

PAGE = (Path(__file__).parents[2] / "docs/operate/on-call.md").read_text()
SECTIONS = dict(re.findall(r"^### ([^\n]+)\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL))


def test_exactly_the_built_in_alerts_have_a_meaning_a_first_command_and_a_way_out() -> None:
    three_parts = re.compile(r"\S\n\n\*\*First.*`\n\n\S")
    assert {title for title, text in SECTIONS.items() if three_parts.search(text)} == set(DEFINITIONS)


def test_the_overview_links_to_each_alert_under_its_severity() -> None:
    overview = PAGE.partition("\n## ")[0]
    link = re.compile(r"\[([a-z-]+)\]\(#\1\)")
    listed: dict[str, str] = {}
    for critical, warning in re.findall(r"^\|.*\|(.*)\|(.*)\|$", overview, re.MULTILINE):
        listed |= dict.fromkeys(link.findall(critical), "critical")
        listed |= dict.fromkeys(link.findall(warning), "warning")
    assert listed == {name: definition.get("severity", "warning") for name, definition in DEFINITIONS.items()}


def test_each_state_of_a_rollout_has_a_row() -> None:
    assert tuple(re.findall(r"^\| `(\w+)` \|", SECTIONS["Rollout states"], re.MULTILINE)) == ROLLOUT_STATES
