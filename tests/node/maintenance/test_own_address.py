"""Tests that `--address` and `--listen` update the card and the settings, so that neither needs manual editing."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from comity.node.coalition.cards import read_card
from comity.node.maintenance.own_address import derive_listen_address, set_address
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from memory_coalition import NORTH
from ports import find_free_ports


@pytest.fixture
def home(monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeDirectory]:
    with create_short_temp_dir() as directory:
        monkeypatch.chdir(directory)
        yield NodeDirectory(directory / "h")


def read_addresses(home: NodeDirectory) -> tuple[str, tuple[str, ...]]:
    return read_config(home.config).listen, read_card(home.card).addresses


@pytest.mark.parametrize(
    ("options", "listen"),
    [
        (["node.example:4001"], "/ip4/0.0.0.0/tcp/4001"),
        (["[2001:db8::1]:4001"], "/ip6/::/tcp/4001"),
        (["localhost:4001"], "/ip4/127.0.0.1/tcp/4001"),
        (["127.0.0.1:1", "192.0.2.7:2"], "/ip4/0.0.0.0/tcp/2"),
        (["none"], ""),
    ],
)
def test_listen_address_is_derived_from_public_address(options: list[str], listen: str) -> None:
    assert derive_listen_address(options) == listen


def test_init_saves_address_to_card_and_config(home: NodeDirectory) -> None:
    run_comity("init", NORTH, "--home", home.path, "--address", "node.example:4001")
    assert read_addresses(home) == ("/ip4/0.0.0.0/tcp/4001", ("/dns/node.example/tcp/4001",))


def test_outbound_only_node_opens_no_port(home: NodeDirectory) -> None:
    run_comity("node", "init", "--member", NORTH, "--address", "none", home.path)
    assert read_addresses(home) == ("", ())
    assert "opens no port" in run_comity("node", "doctor", "--home", home.path, "--verbose", status=1).output


def test_changing_address_preserves_comments(home: NodeDirectory) -> None:
    run_comity("node", "init", "--member", NORTH, home.path)
    old = '"/ip4/127.0.0.1/tcp/4001"'
    home.config.write_text(home.config.read_text().replace(old, f"{old} # ticket 7"))
    home.card.write_text(home.card.read_text().replace(f"[{old}]", f"[\n  {old}, # [old]\n]"))
    settings = home.config.read_text()
    (port,) = find_free_ports(1)
    set_address(home, ["node.example:443"], f"127.0.0.1:{port}")
    assert home.config.read_text() == settings.replace(old, f'"/ip4/127.0.0.1/tcp/{port}"')
    assert home.card.read_text().endswith('# [old]\naddresses = ["/dns/node.example/tcp/443"]\n')
    set_address(home, ["none"], None)
    assert read_addresses(home) == ("", ())


def test_invalid_address_options_leave_settings_unchanged(home: NodeDirectory) -> None:
    run_comity("node", "init", "--member", NORTH, home.path)
    before = read_addresses(home)
    with socket.create_server(("127.0.0.1", 0)) as occupied_socket:
        for arguments, message in (
            (("--address", "node.example"), "is not a valid address"),
            (("--address", "0.0.0.0:4001"), "partners can't connect"),
            (("--address", "none", "--address", "node.example:1"), "pass `none` on its own"),
            (("--address", "node.example:1", "--listen", "node.example:1"), "instead of a hostname"),
            (("--address", f"127.0.0.1:{occupied_socket.getsockname()[1]}"), "can't listen"),
            (("--listen", "127.0.0.1:1"), "Specify the new address with --address"),
        ):
            assert message in run_comity("node", "start", "--home", home.path, *arguments, status=2).errors
            assert read_addresses(home) == before
