"""docs/operate/monitoring.md and the example rules match the exporter."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from covey.cli.metrics.series import CLUSTER_METRICS, NODE_METRICS

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/operate/monitoring.md"
EXAMPLE = ROOT / "examples" / "prometheus"


def test_each_rule_is_documented_and_tested_and_uses_real_metrics() -> None:
    rules = (EXAMPLE / "rules.yml").read_text()
    alerts = set(re.findall(r"alert: (\w+)", rules))
    assert alerts == set(re.findall(r"`(Covey\w+)`", PAGE.read_text()))
    assert alerts == set(re.findall(r'alertname="(\w+)"', (EXAMPLE / "rules_test.yml").read_text()))
    used = set(re.findall(r"(?<!:)\bcovey_\w+", rules))
    assert used <= {metric.exposed_name for metric in (*NODE_METRICS, *CLUSTER_METRICS)}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
@pytest.mark.parametrize("words", ["check config prometheus.yml", "test rules rules_test.yml"])
def test_promtool_accepts_the_example(words: str) -> None:
    result = subprocess.run(["promtool", *words.split()], cwd=EXAMPLE, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
