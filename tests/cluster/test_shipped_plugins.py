"""A real node runs the plugins that the cluster ships."""

from importlib.metadata import packages_distributions

import pytest
from covey.controllers.packages.platform import NODE_LIBRARIES
from packaging.utils import canonicalize_name
from support.nodes.fake_components import states
from support.nodes.shipped_plugins import list_shipped, make_component, make_controller, read_code, ship

pytestmark = pytest.mark.cluster


SERVE_MODULES = """\
methods = {"get": covey.verb()(lambda: VALUE), "modules": covey.verb()(lambda: list(sys.modules))}
async with context.bus.serve(context.name, methods):
    await context.ready(context.name)
    await asyncio.Event().wait()
"""


def find_libraries(modules):
    """Return the installed distributions that these modules belong to, apart from covey and the plugins' own click."""
    owners = packages_distributions()
    owners.pop("_distutils_hack", None)  # A .pth file of setuptools loads it into every interpreter.
    names = {canonicalize_name(owner) for module in modules for owner in owners.get(module, ())}
    return names - {"covey", "click"}


def own_click(version):
    return {"click/__init__.py": f"__version__ = {version!r}"}


@pytest.mark.logs_traceback("no backend")
def test_plugins_get_their_own_libraries_and_survive_a_broken_version_and_a_kill(cluster, tmp_path):
    node = cluster(1, isolation="process")[1]
    click = "__import__('click').__version__"
    note_modules = "(self.node.data / 'modules').write_text(' '.join(sys.modules))"
    wheels = {
        "alpha": make_controller(
            tmp_path, "alpha", "1", code=click, files=own_click("first"), on_discover=note_modules
        ),
        "beta": make_component(tmp_path, "beta", "1", SERVE_MODULES, value=click, files=own_click("second")),
    }
    result = ship(node, tmp_path, wheels)
    assert result.code == 0, result.out + result.err
    assert (read_code(node, "Alpha"), node.call("beta", "get")) == ("first", "second")
    modules = [*(node.state / "plugin-data/alpha/modules").read_text().split(), *node.call("beta", "modules")]
    assert find_libraries(modules) == set(NODE_LIBRARIES)

    broken = make_controller(tmp_path, "alpha", "2", on_discover="raise OSError('no backend')")
    result = ship(node, tmp_path, wheels | {"alpha": broken})
    assert result.code != 0
    assert "no backend" in result.out + result.err
    assert states(node.call("dcm", "plugins")) == {"alpha": "running", "beta": "running"}

    node.kill()
    node.start()
    node.wait_ready()
    assert list_shipped(node) == {"alpha": "1", "beta": "1"}
    assert (read_code(node, "Alpha"), node.call("beta", "get")) == ("first", "second")
