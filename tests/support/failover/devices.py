"""A fence agent for tests, with the interface of the standard ones. Its devices are files in one directory."""

from pathlib import Path
from typing import Any

AGENT = """\
#!/bin/sh
cd "$(dirname "$0")" || exit 1
if [ "$*" = '-o metadata' ]; then
    echo '<resource-agent name="fence_test"><parameters>
      <parameter name="plug" required="1" obsoletes="port"/><parameter name="port" required="1"/>
      <parameter name="ip" required="1"/><parameter name="password"/><parameter name="delay"/></parameters>
      <actions><action name="off"/><action name="reboot"/><action name="status"/></actions></resource-agent>'
    exit
fi
while IFS='=' read -r name value; do
    case $name in plug) plug=$value ;; ip) ip=$value ;; password) password=$value ;; delay) delay=$value ;;
        action) action=$value ;; esac
done
[ "$action" = status ] || echo "$ip $action $plug" >>calls
if [ -e "broken.$ip" ]; then
    printf 'Unable to log in with %s\\n\\nPlease use -h for usage\\n' "$password" >&2
    exit 1
fi
case $action in
    status) [ ! -e "off.$plug" ] || exit 2 ;;
    off) sleep "${delay:-0}"; touch "off.$plug" ;;
esac
"""


class Devices:
    """The parameter `ip` names a device, and each plug has its node's name."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.agent = directory / "fence_test"
        self.agent.write_text(AGENT)
        self.agent.chmod(0o755)
        (directory / "calls").touch()

    def entry(self, ip: str, nodes: Any, parameters: dict[str, Any] | None = None, **settings: Any) -> dict[str, Any]:
        return {"nodes": nodes, "agent": str(self.agent), "parameters": {"ip": ip, **(parameters or {})}, **settings}

    @property
    def calls(self) -> list[str]:
        """The calls other than those for the status."""
        return (self.directory / "calls").read_text().splitlines()

    def is_off(self, node: str) -> bool:
        return (self.directory / f"off.{node}").exists()
