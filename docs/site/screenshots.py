"""Renew the console's screenshots in docs/images: `python docs/site/screenshots.py`. Needs Chromium."""

import json
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import sync_playwright

IMAGES = Path(__file__).resolve().parents[1] / "images"
COVEY = (sys.executable, "-P", "-m", "covey.cli")
TIMEOUT_MILLISECONDS = 120_000

CLUSTER_FILE = """\
covey: 1
controllers:
  exec:
    options:
      classes:
        Flag:
          version: 1
          summary: A file.
          key: [Name]
          attributes:
            Name: {type: string, kind: persistent, summary: Its name.}
            Running: {type: bool, kind: dynamic, summary: Whether it exists.}
          actions:
            Start: {summary: Create it.}
            Stop: {summary: Remove it.}
          exec:
            resources: [{Name: web}, {Name: reports}]
            command: [sh, -c, 'test -e "$COVEY_STATE/$COVEY_KEY_Name" && echo Running=true || echo Running=false']
            actions:
              Start: [sh, -c, 'touch "$COVEY_STATE/$COVEY_KEY_Name"']
              Stop: [sh, -c, 'rm -f "$COVEY_STATE/$COVEY_KEY_Name"']
failover:
  web: {resources: [{class: Flag, key: web}], fence: none}
  reports: {resources: [{class: Flag, key: reports}], fence: none, nodes: [n5]}
"""


def main() -> None:
    """Start a lab with two services, kill one of its nodes, and photograph the overview."""
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cv")))
        state = ("--state", str(directory / "covey-lab/n1"))

        def covey(*words: str) -> None:
            subprocess.run([*COVEY, *words], cwd=directory, check=True)

        (directory / "cluster.yaml").write_text(CLUSTER_FILE)
        covey("lab", "up", "--nodes", "5", "--isolation", "inline", "--detach")
        stack.callback(covey, "lab", "down")
        covey(*state, "cluster", "apply", "cluster.yaml")
        covey(*state, "cluster", "wait-for", "ready")
        covey("lab", "kill", "n5")
        words = [*COVEY, *state, "web", "--listen", "127.0.0.1:0"]
        console = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE))
        stack.callback(console.terminate)
        browser = stack.enter_context(sync_playwright()).chromium.launch(executable_path=chromium)
        page = browser.new_page(viewport={"width": 1120, "height": 845})
        page.goto(json.loads(console.stdout.readline())["url"].partition("?")[0])
        for text in ("node-down", "doctor.silent", "no node can run it"):
            page.get_by_text(text).first.wait_for(timeout=TIMEOUT_MILLISECONDS)
        page.screenshot(path=IMAGES / "console.png", full_page=True)


if __name__ == "__main__":
    main()
