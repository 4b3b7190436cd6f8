"""How `node.adapters` selects among the addresses of a host."""

import ipaddress
from pathlib import Path
from typing import Any

import pytest
from covey.components.system.host_addresses import usable_addresses
from covey.config.adapter_selection import Host, HostAddress, automatic_addresses, select_addresses
from covey.config.node import check_node
from covey.errors import CoveyError


def host_address(interface: str, address: str, **flags: Any) -> HostAddress:
    return HostAddress(ipaddress.ip_interface(address), interface, interface == "lo", **flags)


UNUSABLE = [
    host_address("lo", "127.0.0.1/8"),
    host_address("lo", "::1/128"),
    host_address("docker0", "172.17.0.1/16"),
    host_address("br-0123456789ab", "172.18.0.1/16"),
    host_address("virbr0", "192.168.122.1/24"),
    host_address("flannel.1", "10.244.0.0/32"),
    host_address("eth0", "169.254.3.4/16"),
    host_address("eth0", "fe80::1/64"),
    host_address("eth0", "fd00::77/64", transient=True),
]


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ([], []),
        ([host_address("eth0", "10.0.0.5/24"), host_address("eth0", "10.0.0.9/24", secondary=True)], ["10.0.0.5/24"]),
        (
            [host_address("eth0", "10.9.9.9/32", uplink=True), host_address("eth0", "10.0.0.5/24", uplink=True)],
            ["10.0.0.5/24"],
        ),
        (
            [
                host_address("eth0", "10.0.0.5/24"),
                host_address("lo", "10.9.9.0/24"),
                host_address("dummy0", "10.9.9.9/32"),
            ],
            ["10.0.0.5/24"],
        ),
        ([host_address("eth0", "10.0.0.5/24"), host_address("eth0", "fd00::5/64")], ["10.0.0.5/24"]),
        ([host_address("eth0", "fd00::5/64"), host_address("eth0", "10.9.9.9/32")], ["fd00::5/64"]),
        (
            [host_address("eth0", "10.0.0.5/24"), host_address("eth1", "10.1.0.5/24", uplink=True)],
            ["10.1.0.5/24", "10.0.0.5/24"],
        ),
        (
            [host_address("ens4", "10.0.0.5/32", uplink=True), host_address("ens4", "10.0.0.9/32", uplink=True)],
            ["10.0.0.5/32"],
        ),
        ([host_address("br0", "10.0.0.5/24"), host_address("veth0", "10.1.0.5/24")], ["10.0.0.5/24", "10.1.0.5/24"]),
        (
            [host_address("eth0", "fd00::5/64", defined=True), host_address("eth1", "10.0.0.5/24")],
            ["10.0.0.5/24", "fd00::5/64"],
        ),
        ([host_address("br-lan", "10.0.0.5/24")], ["10.0.0.5/24"]),
        ([host_address("br-app", "172.19.0.1/16"), host_address("eth0", "10.0.0.5/24")], ["10.0.0.5/24"]),
    ],
)
def test_auto_selects_stable_addresses_with_the_uplink_first(addresses: list[HostAddress], expected: list[str]) -> None:
    assert automatic_addresses([*UNUSABLE, *addresses]) == expected


HOST = Host(
    [
        *UNUSABLE,
        host_address("eth0", "10.0.0.5/24"),
        host_address("eth0", "10.0.0.9/24", secondary=True),
        host_address("eth1", "fd01::/64"),
    ],
    {"lo", "eth0", "eth1", "eth2", "docker0"},
    {"db1": ["127.0.1.1", "10.0.0.5"], "db2": ["10.0.0.6"], "localhost": ["::1", "127.0.0.1"]},
    lambda host: host in ("10.0.0.5", "10.0.0.9", "127.0.0.1", "127.0.1.1", "::1"),
)


@pytest.mark.parametrize(
    ("entry", "address"),
    [
        ("eth0", "10.0.0.5/24"),
        ("docker0", "172.17.0.1/16"),
        ("lo", "127.0.0.1/8"),
        ("10.0.0.0/8", "10.0.0.5/24"),
        ("db1", "10.0.0.5/24"),
        ("localhost", "127.0.0.1/8"),
        ("10.0.0.9/16", "10.0.0.9/16"),
        ("fd01::/48", "fd01::/48"),
    ],
)
def test_entry_selects_by_interface_subnet_name_or_address(entry: str, address: str) -> None:
    assert select_addresses([entry], HOST) == ((address,), (address,), {})


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ("eth2", "the interface eth2 has no usable address"),
        ("10.7.0.0/16", "no address in the subnet"),
        ("db2", "resolves to 10.0.0.6, which this host does not have"),
        ("eht0", "neither an interface of this host (docker0, eth0, eth1, eth2, lo) nor a host name"),
    ],
)
def test_an_entry_that_matches_nothing_is_explained(entry: str, problem: str) -> None:
    selection = select_addresses(["eth0", entry, "db1"], HOST)
    assert selection.present == selection.declared == ("10.0.0.5/24",)
    assert problem in selection.missing[entry]


def test_an_absent_address_stays_declared() -> None:
    selection = select_addresses(["10.0.0.5/24", "10.1.0.5/24"], HOST)
    assert (selection.present, selection.declared) == (("10.0.0.5/24",), ("10.0.0.5/24", "10.1.0.5/24"))


def test_a_node_needs_one_address() -> None:
    assert usable_addresses(["192.0.2.77/24", "lo"], loopback_only=True).present == ("127.0.0.1/8",)
    with pytest.raises(CoveyError, match=r"this host has no address 192\.0\.2\.77/24"):
        usable_addresses(["192.0.2.77/24"])


@pytest.mark.parametrize(
    ("entry", "valid"),
    [
        *((entry, True) for entry in ("eth0", "bond0.100", "db1.example.org", "10.0.0.0/24", "fd00::/64", "cafe")),
        *(
            (entry, False)
            for entry in ("auto", "eth0/24", "db1:7400", "10.0.0.1", "10.0.0", "fd00::1", "eth 0", "eth*")
        ),
    ],
)
def test_malformed_entries_are_rejected(tmp_path: Path, entry: str, valid: bool) -> None:
    file = tmp_path / "node.yaml"
    file.write_text(f"node: {{name: n1, adapters: ['{entry}']}}\nsecurity: {{key: {{file: k}}}}\n")
    assert [finding.code for finding in check_node(file, env={})] == ([] if valid else ["config.bad_address"])
