"""A node on a C library that keeps libzmq from identifying local clients, as musl does."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.testing import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")]

WITHOUT_UNIX_NAMES = """\
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>

int getnameinfo(const struct sockaddr *address, socklen_t size, char *host, socklen_t host_size,
                char *service, socklen_t service_size, int flags) {
    if (address->sa_family == AF_UNIX)
        return EAI_FAMILY;
    __typeof__(getnameinfo) *original = dlsym(RTLD_NEXT, "getnameinfo");
    return original(address, size, host, host_size, service, service_size, flags);
}
"""


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_node_that_cannot_identify_clients_fails_at_start_with_the_reason(
    nodes: Callable[..., Cluster], tmp_path: Path, isolation: str
) -> None:
    library = tmp_path / "names.so"
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-ldl", "-o", library]
    subprocess.run(command, input=WITHOUT_UNIX_NAMES, text=True, check=True)
    node = nodes(1, isolation, environment={"LD_PRELOAD": str(library)}, fresh=True)[1]
    node.start()
    assert node.wait_end(90) == 1
    assert "does not report the user of a local client" in node.log.read_text()
    assert not list(node.state.glob("run/*.sock"))
