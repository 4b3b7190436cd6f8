"""A controller whose servers pick their own ports, so that only a reference can tell nginx where they are."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import covey


class Backend(ThreadingHTTPServer):
    """A web server in the controller's process. It ends with that, and its declaration then starts another."""

    def __init__(self, address: str, node_name: str, greeting: str) -> None:
        super().__init__((address, 0), Greeter)
        self.node_name = node_name
        self.greeting = greeting
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        """Stop serving, and free the port."""
        self.shutdown()
        self.server_close()


class Greeter(BaseHTTPRequestHandler):
    """Responds with the greeting and the node's name."""

    server: Backend

    def do_GET(self) -> None:
        """Respond to any path."""
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{self.server.greeting} from {self.server.node_name}\n".encode())

    def log_message(self, *_: Any) -> None:
        """Keep the requests out of the node's log."""


class Backends(covey.Controller):
    """The backends and the nginx servers of this node."""

    description = "backends.yaml"

    def __init__(self) -> None:
        self._backends: dict[str, Backend] = {}
        self._directory = self.node.data
        """Has a pid file for each nginx, named after its configuration."""

    @covey.teardown
    def stop_backends(self) -> None:
        """Stop the backends. An nginx keeps running."""
        for backend in self._backends.values():
            backend.stop()

    def discover(self) -> Iterator[covey.Found]:
        """List what is running."""
        for name, backend in list(self._backends.items()):
            yield covey.Found("Backend", key={"Name": name}, Greeting=backend.greeting, Port=backend.server_port)
        for path in self._directory.glob("*.pid"):
            config = unquote(path.stem)
            with suppress(OSError):  # A pid file outlasts a crash of the host.
                if config in Path("/proc", path.read_text().strip(), "cmdline").read_text():
                    yield covey.Found("Nginx", key={"Config": config})

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any] | None:
        """Start a server."""
        if resource.class_name == "Backend":
            return self.set(resource, values)
        self._run_nginx(resource)
        return None

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Start a backend on a new port, and then stop the one that it replaces."""
        name = resource.key["Name"]
        address = next(member.address for member in self.node.members() if member.number == self.node.number)
        replaced = self._backends.get(name)
        self._backends[name] = Backend(address, self.node.name, values["Greeting"])
        if replaced:
            replaced.stop()
        return {"Port": self._backends[name].server_port}

    def undefine(self, resource: covey.Resource) -> None:
        """Stop a server."""
        if resource.class_name == "Backend":
            self._backends.pop(resource.key["Name"]).stop()
        else:
            self._run_nginx(resource, "-s", "stop")

    @covey.action("Nginx", "Reload")
    def reload(self, resource: covey.Resource) -> None:
        """Fail if the configuration is invalid, and otherwise have nginx read it."""
        self._run_nginx(resource, "-s", "reload")

    def _run_nginx(self, resource: covey.Resource, *arguments: str) -> None:
        config = resource.key["Config"]
        pid_file = f"{quote(config, safe='')}.pid"
        command = ["nginx", "-p", str(self._directory), "-e", "error.log", "-c", config, "-g", f"pid {pid_file};"]
        process = subprocess.run([*command, *arguments], capture_output=True, text=True, check=False)
        if process.returncode:
            raise covey.Failed(process.stderr.strip())
