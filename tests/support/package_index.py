"""An index on loopback that records its requests, and projects that build without any build tool."""

import base64
import json
import os
import sysconfig
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BACKEND = """
import os, tomllib, zipfile
from pathlib import Path

def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    if Path("before_build.py").exists():
        exec(Path("before_build.py").read_text())
    stem = f"{project['name'].replace('-', '_')}-{project['version']}"
    metadata = ["Metadata-Version: 2.1", f"Name: {project['name']}", f"Version: {project['version']}"]
    metadata += [f"Requires-Dist: {each}" for each in project["dependencies"]]
    files = {str(path.relative_to("src")): path.read_bytes() for path in Path("src").rglob("*") if path.is_file()}
    files[f"{stem}.dist-info/METADATA"] = "\\n".join(metadata) + "\\n"
    files[f"{stem}.dist-info/WHEEL"] = "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n"
    files[f"{stem}.dist-info/RECORD"] = "".join(f"{name},,\\n" for name in [*sorted(files), f"{stem}.dist-info/RECORD"])
    with zipfile.ZipFile(os.path.join(wheel_directory, f"{stem}-py3-none-any.whl"), "w") as archive:
        for name in sorted(files):
            archive.writestr(zipfile.ZipInfo(name), files[name])
    return f"{stem}-py3-none-any.whl"
"""

USER, PASSWORD = "deploy", "s3cr3t-word"


def make_project(directory, *, requires=(), build_requires=(), name="covey-demo", code="VALUE = 1\n"):
    """Write a project whose wheel has the files below its `src`, and return its directory."""
    (directory / "src").mkdir(parents=True, exist_ok=True)
    (directory / "src" / "demo.py").write_text(code)
    (directory / "backend.py").write_text(BACKEND)
    (directory / "pyproject.toml").write_text(
        f'[build-system]\nrequires = {json.dumps(build_requires)}\nbuild-backend = "backend"\nbackend-path = ["."]\n'
        f'[project]\nname = "{name}"\nversion = "1.0"\ndependencies = {json.dumps(requires)}\n'
    )
    return directory


class Index(ThreadingHTTPServer):
    """Serves the wheels in `directory` to a client with the password. `requests` has the paths that were asked for."""

    def __init__(self, directory):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.directory = directory
        self.requests = []
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = f"http://{USER}:{PASSWORD}@{self.address}/simple"


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        kind, _, name = self.path.strip("/").partition("/")
        if self.headers["Authorization"] != "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode():
            self._respond(401)
        elif kind == "files":
            self._respond(200, (self.server.directory / name).read_bytes())
        elif wheels := sorted(self.server.directory.glob(f"{name.replace('-', '_')}-*")):
            self._respond(200, "".join(f'<a href="/files/{each.name}">{each.name}</a>' for each in wheels).encode())
        else:
            self._respond(404)

    do_HEAD = do_GET

    def _respond(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def serving_index(directory):
    """Run an `Index` during a block."""
    directory.mkdir(exist_ok=True)
    with Index(directory) as index:
        thread = threading.Thread(target=index.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield index
        finally:
            index.shutdown()
            thread.join()


def forget_index_settings(monkeypatch, home):
    """Hide this machine's settings of pip and uv, and put the environment's uv on PATH."""
    for name in list(os.environ):
        if name.startswith(("PIP_", "UV_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
    for name in ("XDG_CONFIG_HOME", "XDG_CONFIG_DIRS", "XDG_CACHE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(Path(home, name)))


def use_index(monkeypatch, tool, index):
    """Give only `tool` the index, which makes it the one that builds."""
    monkeypatch.setenv({"pip": "PIP_INDEX_URL", "uv": "UV_DEFAULT_INDEX"}[tool], index.url)
