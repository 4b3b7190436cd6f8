"""Middleware plugins on disk as pip leaves them."""

from pathlib import Path

from support.nodes.fake_packages import put_package

REFUSING = """\
class Gate(covey.Middleware):
    def incoming(self, message):
        raise covey.errors.Refused("closed")
    outgoing = incoming
"""


def put_middleware(site: Path, name: str, code: str = REFUSING, offers: str = "") -> Path:
    """Install a plugin and return its module. Its hook returns `offers`, or else the class `Gate` as `name`."""
    offers = offers or repr({name: f"covey_{name}:Gate"})
    text = f"import covey, covey.errors\n{code}\n@covey.hookimpl\ndef covey_middleware(): return {offers}\n"
    put_package(site, f"covey-{name}", {f"covey_{name}/__init__.py": text}, {})
    (site / f"covey_{name}-1.2.dist-info" / "entry_points.txt").write_text(f"[covey]\n{name} = covey_{name}\n")
    return site / f"covey_{name}" / "__init__.py"
