"""A controller with long, failing and leaky actions, which tests control through files in a directory."""

from pathlib import Path
from typing import Any

from .fake_packages import put_package

TOKEN = 'option\'s "s3cr3t"\\ü'

DESCRIPTION = """\
covey: 1
controller: jobs
classes:
  Job:
    version: 1
    summary: For tests.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Which one.}
      Pin: {type: string, kind: persistent, sensitive: true, summary: A secret.}
      Level: {type: uint32, kind: persistent, writable: true, default: 0, summary: A setting.}
    actions:
      Plain: {arguments: &tag {Tag: {type: string}}, result: *tag, deadline: 5m}
      Async: {arguments: *tag, result: *tag, deadline: 5m}
      Deaf: {arguments: *tag, result: *tag, deadline: 5m}
      Late: {arguments: *tag, result: *tag, deadline: 1s}
      Busy: {}
      Leak: {arguments: &password {Password: {type: string, sensitive: true}}}
      Issue:
        arguments: *password
        result: {Key: {type: string, sensitive: true}, Url: {type: string}, Uses: {type: uint32}}
      Spawn: {result: {Limits: {type: [string]}}}
      Eat: {}
"""

CODE = """\
import asyncio, logging, os, subprocess, sys, time
from contextlib import contextmanager
from pathlib import Path

import covey
from pydantic import BaseModel


class Options(BaseModel):
    folder: Path
    token: covey.Secret


class Jobs(covey.Controller):
    description = "jobs.yaml"
    options: Options

    def discover(self):
        for name in "ab":
            yield covey.Found("Job", key={"Name": name}, Pin=f"pin-s3cr3t-{name}")

    def set(self, resource, values):
        self.mark("set")

    def mark(self, text):
        with (self.options.folder / "marks").open("a") as file:
            file.write(text + "\\n")

    def held(self, tag):
        return not (self.options.folder / f"release-{tag}").exists() and self.options.folder.exists()

    @contextmanager
    def working(self, tag):
        self.mark(f"begin-{tag}")
        covey.progress(f"working on {tag}", 0.25)
        try:
            yield
            covey.progress("finishing")
        finally:
            self.mark(f"end-{tag}")

    @covey.action("Job", "Plain")
    def plain(self, resource, *, Tag):
        with self.working(Tag):
            while self.held(Tag):
                if covey.cancelled(wait=0.01):
                    return None
        return {"Tag": Tag}

    @covey.action("Job", "Async")
    async def awaited(self, resource, *, Tag):
        with self.working(Tag):
            try:
                while self.held(Tag):
                    await asyncio.sleep(0.01)
            finally:
                await asyncio.sleep(0.05)
                self.mark(f"cleaned-{Tag}")
        return {"Tag": Tag}

    @covey.action("Job", "Deaf")
    @covey.action("Job", "Late")
    def deaf(self, resource, *, Tag):
        with self.working(Tag):
            while self.held(Tag):
                time.sleep(0.01)
        return {"Tag": Tag}

    @covey.action("Job", "Busy")
    def busy(self, resource):
        self.mark("busy")
        raise covey.Retry("locked")

    @covey.action("Job", "Leak")
    def leak(self, resource, *, Password):
        secrets = [Password, self.options.token.get_secret_value(), resource.attributes["Pin"]]
        print("printed", *secrets)
        print("complained", secrets, file=sys.stderr)
        logging.getLogger("jobs").warning("logged %r", [one.encode() for one in secrets])
        covey.progress("x" * 190 + Password)
        subprocess.run(["false", *secrets], check=True)

    @covey.action("Job", "Issue")
    def issue(self, resource, *, Password):
        return {"Key": "issued-s3cr3t", "Url": f"db://u:{Password}@host", "Uses": 3}

    @covey.action("Job", "Spawn")
    def spawn(self, resource):
        file = self.options.folder / "limit"
        os.system(f"ulimit -d > {file}")
        return {"Limits": [subprocess.getoutput("ulimit -d"), file.read_text().strip()]}

    @covey.action("Job", "Eat")
    def eat(self, resource):
        held = []
        while True:
            held.append(bytearray(2**27))
"""


class Jobs:
    """The package, installed in `site`, and the files that control it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.site = folder / "site"
        files = {"covey_jobs/__init__.py": CODE, "covey_jobs/jobs.yaml": DESCRIPTION}
        put_package(self.site, "covey-jobs", files, {"jobs": "covey_jobs:Jobs"})
        (folder / "marks").touch()
        (folder / "token").touch(0o600)
        (folder / "token").write_text(TOKEN)

    @property
    def settings(self) -> dict[str, Any]:
        """The `controllers` section of the node file."""
        return {"jobs": {"options": {"folder": str(self.folder), "token": {"file": str(self.folder / "token")}}}}

    @property
    def marks(self) -> list[str]:
        """What the controller has done so far."""
        return (self.folder / "marks").read_text().split()

    def release(self, *tags: str) -> None:
        """Let the actions with these tags finish."""
        for tag in tags:
            (self.folder / f"release-{tag}").touch()
