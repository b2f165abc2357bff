"""Tests parsing `node.toml`, the commented file that is generated for new users, and errors for invalid settings."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.node.node_dir.address import parse_dial_address, parse_listen_address
from comity.node.node_dir.config import (
    CONFIG_BYTES_MAX,
    Config,
    ExternalWitness,
    format_config,
    read_config,
    write_config,
)
from comity.node.node_dir.config import parse_config as config_in
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import parse_toml

MEMBER = "clinic-north.example"
NODE = "spiffe://clinic-north.example/node/n1"
SOUTH = "spiffe://clinic-south.example/node/n1"
BOARD = "spiffe://board.example/node/n1"
DOMAIN = "the organization's domain in lowercase, such as `clinic-north.example`"
LEAST = f'member = "{MEMBER}"\nnode = "{NODE}"\n'
KEY = "witness.example+881f36b1+BAepqxMwien3SEHIArRmH7tNiJJrz16JBaTRF6VJv7Do"
WITNESS_TOML = f'[[witness.outside]]\nkey = "{KEY}"\nurl = "https://witness.example"\n'
FULL = Config(
    member=MEMBER,
    node=NODE,
    listen="/ip4/0.0.0.0/tcp/0",
    security="tls",
    store=Path("/var/lib/comity/store.sqlite3"),
    log_level="debug",
    purpose="survival_study",
    automation=b"\xab" * 32,
    wait_default_s=0,
    wait_max_s=5,
    witness_outside=(ExternalWitness(KEY, "https://witness.example/in", "https://witness.example/out"),),
    witness_partners=True,
    results_data=("own",),
    results_seconds=5,
    peers={
        SOUTH: ("/dns/node.south.example/tcp/4001", "/ip6/::1/tcp/4001"),
        BOARD: ("/ip4/192.0.2.7/tcp/1",),
    },
)


def parse_config(text: str | bytes, source: str = "node.toml") -> Config:
    return config_in(parse_toml(text, CONFIG_BYTES_MAX, source))


def test_minimal_config_uses_defaults() -> None:
    config = parse_config(LEAST)
    assert config == Config(member=MEMBER, node=NODE)
    assert config.get_store_path(Path("/home")) == Path("/home/store.sqlite3")
    assert (config.security, config.automation, config.wait_max_s, dict(config.peers)) == (
        "noise",
        None,
        600,
        {},
    )


@pytest.mark.parametrize("value", ["true", "false"])
def test_deleted_setting_is_ignored(value: str) -> None:
    assert parse_config(f"{LEAST}stop_on_opt_out_loss = {value}\n") == parse_config(LEAST)
    with pytest.raises(ConfigError, match=r"node\.toml:4: gosip"):
        parse_config(f"{LEAST}stop_on_opt_out_loss = {value}\ngosip = true\n")


def test_parses_config_with_every_setting() -> None:
    text = f"""
member = '{MEMBER}'
node = '{NODE}'
listen = "0.0.0.0:0"
security = "tls"
store = "/var/lib/comity/store.sqlite3"
log_level = "debug"
purpose = "survival_study"
automation = "{"ab" * 32}"
require_published_rules = true
results = {{ data = ["own"], seconds = 5 }}
wait = {{ default_s = 0, max_s = 5 }}
peers."{BOARD}" = ["192.0.2.7:1"]
peers."{SOUTH}" = ["node.south.example:4001", "[::1]:4001"]

[witness]
partners = true

[[witness.outside]]
key = "{KEY}"
url = "https://witness.example/in"
monitor = "https://witness.example/out"
"""
    assert parse_config(text) == FULL
    assert FULL.get_store_path(Path("/home")) == Path("/var/lib/comity/store.sqlite3")


@pytest.mark.parametrize("config", [Config(member=MEMBER, node=NODE), FULL])
def test_config_round_trips_through_file(tmp_path: Path, config: Config) -> None:
    path = tmp_path / "node.toml"
    write_config(path, config)
    assert read_config(path) == config
    with pytest.raises(ConfigError, match="File exists"):
        write_config(path, config)
    write_config(path, FULL, replace=True)
    assert read_config(path) == FULL


@pytest.mark.slow
@given(
    st.builds(
        Config,
        member=st.just(MEMBER),
        node=st.just(NODE),
        store=st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=200).map(
            Path
        ),
        wait_default_s=st.integers(0, 60),
        wait_max_s=st.integers(60, 600),
        automation=st.none() | st.binary(min_size=32, max_size=32),
        purpose=st.from_regex(r"([a-z][a-z0-9_]{0,63})?", fullmatch=True),
    )
)
def test_arbitrary_config_round_trips(config: Config) -> None:
    assert parse_config(format_config(config)) == config


def test_generated_config_documents_every_key() -> None:
    lines = format_config(Config(member=MEMBER, node=NODE)).splitlines()
    assert not any("default_s" in line for line in lines)
    sections = ("wait", "page", "login", "notify", "openlineage", "workers", "agents", "results", "witness")
    for field in dataclasses.fields(Config):
        if field.name == "wait_default_s":
            continue
        table = next((section for section in sections if field.name.startswith(f"{section}_")), "")
        name = field.name.removeprefix(f"{table}_")
        # The first release reads no file with a table that it does not know.
        heading = f"# [{table}]" if table not in ("wait", "page", "notify") else f"[{table}]"
        begin = lines.index(heading) if table else 0
        number = next(
            i
            for i, line in enumerate(lines)
            if i >= begin and line.startswith((f"{name} =", f"# {name} =", f"[{name}]"))
        )
        assert lines[number - 1].startswith("# ")
    # What is commented out is right once the comment sign is gone.
    examples = [line for line in lines if line.startswith(("# purpose =", "# automation =", '# "spiffe:'))]
    assert len(examples) == 3
    text = "\n".join(line.removeprefix("# ") if line in examples else line for line in lines)
    assert parse_config(text).purpose == "research"
    text = "\n".join(re.sub(r"^# (?=\[witness]|outside =)", "", line) for line in lines)
    assert parse_config(text).witness_outside == (ExternalWitness(KEY, "https://witness.example"),)


@pytest.mark.parametrize("url", ["https://a:s3cret@b.example", "http://b.example/s3cret", "b.example/s3cret"])
def test_error_does_not_leak_secret_in_url(url: str) -> None:
    with pytest.raises(ConfigError, match=r"^node.toml:5: witness.outside\[0].url: ") as caught:
        parse_config(LEAST + WITNESS_TOML.replace("https://witness.example", url))
    assert "s3cret" not in str(caught.value)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('membre = "a"', "my.toml:1: membre: unknown key; did you mean member?"),
        (f'{LEAST}\nxyz = "a"', "my.toml:4: xyz: unknown key; valid choices: member, node, listen"),
        (f"{LEAST}[wait]\n# none\nmax = 3", "my.toml:5: wait.max: unknown key; did you mean max_s?"),
        (f"{LEAST}wait = {{ max = 3 }}", "my.toml:3: wait.max: unknown key"),
        (f"{LEAST}wait = 3", "my.toml:3: wait: expected a table"),
        (f'node = "{NODE}"', "my.toml: member: required key is missing; expected the organization's domain"),
        (f'member = "{MEMBER}"', "my.toml: node: required key is missing; expected a SPIFFE ID"),
        ("member = 3", f"my.toml:1: member: expected {DOMAIN}, got 3"),
        ('member = "Clinic"', f"my.toml:1: member: expected {DOMAIN}, got 'Clinic'"),
        (
            f'\n# member\nmember = "{MEMBER}"\nnode = "spiffe://clinic-south.example/node/n1"',
            f"my.toml:4: node: the node ID must be in the domain {MEMBER}",
        ),
        (
            f'{LEAST}security = "plaintext"',
            'my.toml:3: security: expected "noise" or "tls", got \'plaintext\'',
        ),
        (f'{LEAST}log_level = "trace"', 'my.toml:3: log_level: expected "debug", "info"'),
        (f'{LEAST}store = ""', "my.toml:3: store: the path is empty, too long, or contains a null"),
        (f'{LEAST}store = "a\\u0000b"', "my.toml:3: store:"),
        (f"{LEAST}store = 3", "my.toml:3: store: expected a file path"),
        (
            f'{LEAST}purpose = "Survival Study"',
            "my.toml:3: purpose: expected a purpose name",
        ),
        (
            f'{LEAST}automation = "abcd"',
            "my.toml:3: automation: expected a credential ID (64 lowercase hex digits)",
        ),
        (
            f'{LEAST}listen = "4001"',
            "my.toml:3: listen: '4001' is not a valid address; expected HOST:PORT or /ip4",
        ),
        (f"{LEAST}listen = 4001", "my.toml:3: listen: expected HOST:PORT"),
        (
            f"{LEAST}[wait]\ndefault_s = 601",
            "my.toml:4: wait.default_s: expected an integer from 0 to 600, got 601",
        ),
        (f"{LEAST}[wait]\nmax_s = -1", "my.toml:4: wait.max_s: expected an integer from 0 to 600, got -1"),
        (f"{LEAST}[wait]\nmax_s = 1.5", "my.toml:4: wait.max_s: expected an integer from 0 to 600, got 1.5"),
        (
            f'{LEAST}[peers]\n"{SOUTH}" = []',
            f"my.toml:4: peers.{SOUTH}: the list of addresses is empty; expected a list of 1 to 8",
        ),
        (
            f'{LEAST}[peers]\n"{SOUTH}" = ["h:0"]',
            f"my.toml:4: peers.{SOUTH}: 'h:0': can't connect to port 0",
        ),
        (f'{LEAST}[peers]\n"{SOUTH}" = "h:1"', f"my.toml:4: peers.{SOUTH}: expected a list"),
        (f'{LEAST}[peers]\n"{SOUTH}" = ["h:1"]\n\nsouth = ["h:1"]', "my.toml:6: peers.south:"),
        (f"{LEAST}peers = 1", "my.toml:3: peers: expected a table"),
        (
            f'{LEAST}[page]\nlisten = "127.0.0.1:1"\naddress = "http://comity.clinic-north.example"',
            "my.toml:5: page.address: 'http://comity.clinic-north.example': the web UI must use https",
        ),
        (
            f'{LEAST}[page]\nlisten = "127.0.0.1:1"\naddress = "https://clinic-north.example/comity"',
            "my.toml:5: page.address: 'https://clinic-north.example/comity': the web UI needs its own hostname",
        ),
        (
            f'{LEAST}[page]\nlisten = "127.0.0.1:1"\naddress = "comity.clinic-north.example"',
            "my.toml:5: page.address: 'comity.clinic-north.example' is not a valid https:// URL",
        ),
        (
            f'{LEAST}[page]\naddress = "https://comity.clinic-north.example"',
            "my.toml:4: page.address: the reverse proxy needs a local port to forward requests to. Add listen = ",
        ),
        (
            f'{LEAST}[witness]\npartners = "yes"',
            "my.toml:4: witness.partners: expected true or false, got 'yes'",
        ),
        (
            f"{LEAST}[witness]\noutside = 1",
            "my.toml:4: witness.outside: expected an array of tables, each starting with [[witness.outside]]",
        ),
        (f'{LEAST}[witness]\noutside = ["{KEY}"]', "my.toml:4: witness.outside[0]: expected a table"),
        (
            f'{LEAST}[witness]\noutside = [{{ key = "{KEY}" }}]',
            "my.toml:4: witness.outside[0].url: required key is missing; expected https://",
        ),
        (
            f"{LEAST}{WITNESS_TOML}moniter = 1",
            "my.toml:6: witness.outside[0].moniter: unknown key; did you mean monitor?",
        ),
        (
            LEAST + WITNESS_TOML + WITNESS_TOML.replace(KEY, "w"),
            "my.toml:7: witness.outside[1].key: expected the witness's verifier key",
        ),
        (
            LEAST + WITNESS_TOML.replace(KEY, f"a{KEY}"),
            "my.toml:4: witness.outside[0].key: expected the witness's verifier key",
        ),
        (
            LEAST + WITNESS_TOML + WITNESS_TOML,
            "my.toml:3: witness.outside: list at most 16 witnesses, with no duplicates",
        ),
        ("member = ", "my.toml:1: member: invalid TOML: Invalid value"),
        (f"{LEAST}{LEAST}", "my.toml:3: member: defined more than once in this file"),
        ("#" * 70_000, "my.toml: the file is larger than 65536 bytes"),
    ],
)
def test_error_reports_file_line_and_key(text: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_config(text, "my.toml")
    assert str(caught.value).startswith(message)


def test_missing_file_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"node.toml could not be read: No such file"):
        read_config(tmp_path / "node.toml")


@pytest.mark.parametrize(
    "change",
    [
        {"member": "Clinic"},
        {"member": 3},
        {"node": "spiffe://clinic-south.example/node/n1"},
        {"security": "plaintext"},
        {"listen": "0.0.0.0:0"},
        {"store": "store.sqlite3"},
        {"automation": b"short"},
        {"wait_max_s": 601},
        {"peers": {"south": ("/ip4/192.0.2.7/tcp/1",)}},
        {"peers": {SOUTH: ("192.0.2.7:1",)}},
        {"peers": {f"spiffe://a{i}.example/n": ("/ip4/192.0.2.7/tcp/1",) for i in range(257)}},
        {"peers": None},
    ],
)
def test_settings_are_validated_on_construction(change: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(change))):
        dataclasses.replace(FULL, **change)


def test_config_copies_peers_mapping() -> None:
    peers = {SOUTH: ("/ip4/192.0.2.7/tcp/1",)}
    config = dataclasses.replace(FULL, peers=peers)
    peers.clear()
    assert SOUTH in config.peers


@pytest.mark.slow
@given(st.text(max_size=200))
def test_arbitrary_text_raises_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_config(text)


# Addresses


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:4001", "/ip4/127.0.0.1/tcp/4001"),
        ("[2001:db8::1]:65535", "/ip6/2001:db8::1/tcp/65535"),
        ("node.clinic-north.example:1", "/dns/node.clinic-north.example/tcp/1"),
        ("localhost:1", "/dns/localhost/tcp/1"),
        ("/ip4/127.0.0.1/tcp/4001", "/ip4/127.0.0.1/tcp/4001"),
        ("/dns6/a.example/tcp/4001", "/dns6/a.example/tcp/4001"),
    ],
)
def test_addresses_are_normalized_to_canonical_form(text: str, address: str) -> None:
    assert parse_dial_address(text) == address
    assert parse_dial_address(address) == address
    assert parse_listen_address(text) == address


@pytest.mark.parametrize(
    "text",
    [
        "",
        "127.0.0.1",
        ":4001",
        "127.0.0.1:04001",
        "127.0.0.1:65536",
        "127.0.0.1:-1",
        "256.0.0.1:1",
        "2001:db8::1:1",
        "[127.0.0.1:1",
        "[zz]:1",
        "a_b:1",
        "-a:1",
        "a..b:1",
        "a" * 64 + ":1",
        "/ip4/::1/tcp/1",
        "/ip6/127.0.0.1/tcp/1",
        "/ip4/127.0.0.1/udp/1",
        "/ip4/127.0.0.1/tcp/1/p2p/x",
        "127.0.0.1:1\n",
        "127.0.0.1:\u0661",
    ],
)
def test_rejects_invalid_address(text: str) -> None:
    with pytest.raises(ValueError, match=r"address|host|port"):
        parse_listen_address(text)


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("https://Comity.Clinic.example/", "https://comity.clinic.example"),
        ("https://comity.clinic.example:443", "https://comity.clinic.example"),
        ("https://comity.clinic.example:8443", "https://comity.clinic.example:8443"),
        ("https://[::1]:8443", "https://[::1]:8443"),
    ],
)
def test_web_ui_address_is_normalized_to_origin(text: str, origin: str) -> None:
    """Browsers name it so, and it is compared with what they say."""
    page = f'[page]\nlisten = "127.0.0.1:8410"\naddress = "{text}"\n'
    assert parse_config(LEAST + page).page_address == origin


def test_port_0_is_valid_for_listening_but_not_dialing() -> None:
    assert parse_listen_address("127.0.0.1:0") == "/ip4/127.0.0.1/tcp/0"
    with pytest.raises(ValueError, match="port 0"):
        parse_dial_address("127.0.0.1:0")
