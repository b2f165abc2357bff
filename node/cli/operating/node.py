"""The `comity node init`, `start`, and `stop` commands, which create a node directory and run or stop the node."""

from __future__ import annotations

import gc
import importlib.util
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity import __version__
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    NewHomeArgument,
    NewOrganizationKeyOption,
    PassphraseOption,
    declare_flag,
    declare_option,
    load_signing_context,
)
from comity.node.cli.terminal.output import Console, print_json, print_output, show_lines
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.coalition.cards import Card
    from comity.node.node_dir.node_directory import NodeDirectory
    from comity.node.run import NodeDirectoryContents, NodeReadyInfo, TransportFactory

app = create_command_group("node", "Create, run, check, and back up a node.")


AddressesOption = Annotated[
    list[str] | None,
    declare_option(
        "ADDRESS",
        "Address that other nodes use to reach this node, if different from the listen address. Can be"
        " repeated. Pass `none` to open no port for other nodes, and use only outbound connections to them.",
    ),
]
PartnersAddressOption = Annotated[
    list[str] | None,
    declare_option(
        "HOST:PORT",
        "Address that partners use to reach the node. The node listens on that port on all interfaces. Can"
        " be repeated. Pass `none` to open no port for other nodes, and use only outbound connections to them."
        " The setting is saved for future starts.",
    ),
]
ListenOption = Annotated[
    str | None,
    declare_option("ADDRESS", "Address to listen on, if different from the one implied by --address."),
]
DetachOption = Annotated[
    bool,
    declare_flag(
        "--detach",
        "Run the node in the background and return once it is ready. Logs are written to logs/node.log in"
        " the node directory unless you pass --log-file.",
    ),
]
NamespacesOption = Annotated[
    list[str] | None,
    declare_option(
        "DOMAIN",
        "An additional domain that your organization can use as the prefix of its asset names. Can be"
        " repeated.",
    ),
]
LogFileOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Append logs to this file instead of writing them to standard error. The file can be rotated"
        " while the node is running.",
        "--log-file",
    ),
]


@register_command(
    app,
    "init",
    "comity node init --member clinic-north.example ~/.comity",
    "comity node init --member clinic-north.example --listen 0.0.0.0:4001"
    " --address node.clinic-north.example:4001 NODE_DIR",
    "comity node init --member clinic-north.example --organization-key /media/stick/organization.pem NODE_DIR",
)
def init(
    member: Annotated[
        str,
        declare_option("DOMAIN", "Your organization's domain in lowercase, such as clinic-north.example."),
    ],
    home: NewHomeArgument = None,
    node: Annotated[str, declare_option("NAME", "Name of the node within your organization.")] = "n1",
    listen: Annotated[
        str | None,
        declare_option(
            "ADDRESS",
            "Address (host:port) on which the node listens for other nodes. Defaults to 127.0.0.1:4001.",
        ),
    ] = None,
    address: AddressesOption = None,
    namespace: NamespacesOption = None,
    organization_key: NewOrganizationKeyOption = None,
    encrypt: Annotated[
        bool, declare_flag("--encrypt", "Encrypt the new organization key with a passphrase.")
    ] = False,
    purpose: Annotated[
        str, declare_option("NAME", "Default purpose for steps that do not specify one.")
    ] = "",
    observe: Annotated[
        bool,
        declare_flag(
            "--observe",
            "Put all assets in audit mode, so that they run without enforcement until you run `comity"
            " audit-mode end`.",
        ),
    ] = False,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a node directory with keys, tokens, settings, and a public identity file (card.toml).

    The organization key signs coalition configurations, node certificates, and credentials. A running node
    never needs this key, so move the key out of the node directory once you have used it to sign the node's
    certificate.
    """
    from comity.node.maintenance.new_node_directory import NodeDirectoryOptions, create_node_directory
    from comity.node.maintenance.own_address import NO_ADDRESS

    signing = load_signing_context(home, passphrase_file)
    node_spec = NodeDirectoryOptions(
        member=member,
        node=node,
        listen=listen or ("" if address == [NO_ADDRESS] else "127.0.0.1:4001"),
        addresses=tuple(address or ()),
        namespaces=tuple(namespace or ()),
        purpose=purpose,
        organization_key=organization_key,
        encrypt=encrypt,
        audit_mode=observe,
    )
    card, notes = create_node_directory(signing.home, node_spec, signing.passphrase)
    if "." not in card.member:
        notes.append(
            f"{card.member} does not look like a domain, because it contains no dot. Organizations are"
            f" identified by a domain, such as {card.member}.example, which cannot be changed later. If this"
            f" is a mistake, delete {signing.home.path} and run the command again."
        )
    value = {
        "home": str(signing.home.path),
        "member": card.member,
        "node": card.node,
        "card": str(signing.home.card),
        "settings": str(signing.home.config),
        "addresses": list(card.addresses),
        "notes": notes,
    }

    print_output(value, as_json, lambda out: _print_init_summary(out, signing.home, card, notes))


def _print_init_summary(out: Console, home: NodeDirectory, card: Card, notes: list[str]) -> None:
    out.print(f"Created the node directory {home.path} for {card.node}.")
    out.print(f"  Public card:  {home.card}")
    out.print(
        f"  Settings:     {home.config} (validate changes with `comity config check --home {home.quoted_path}`)"
    )
    for note in notes:
        out.print(f"  Note: {note}")
    out.print(
        "Next, send the card file to the member that will create the coalition or add you with `comity"
        " coalition admit`."
    )
    out.print("Alternatively, collect the other members' card files and create the coalition yourself:")
    out.print("  comity policy template site/")
    out.print(
        f"  comity coalition new --home {home.quoted_path} --name NAME --card {home.card} --card OTHER.toml"
        " --taxonomy site/taxonomy.toml --policy site/policy.toml"
    )


@register_command(
    app,
    "start",
    "comity node start --detach",
    "comity node start --home NODE_DIR",
    "comity node start --address node.clinic-north.example:4001",
    "comity node start --home NODE_DIR --json --log-file node.log",
    has_details=True,
)
def start(
    at: CommonOptions,
    log_file: LogFileOption = None,
    until_eof: Annotated[
        bool,
        declare_flag(
            "--until-eof",
            "Stop the node when standard input is closed. Use this when the node is started by a parent"
            " process that might be killed.",
        ),
    ] = False,
    address: PartnersAddressOption = None,
    listen: ListenOption = None,
    detach: DetachOption = False,
) -> None:
    """Run the node until you press Ctrl-C or run `comity node stop`.

    The command prints one line when the node is ready. With --json, that line is an object with the keys
    `ready`, `address`, and `socket`.

    Logs are written as one JSON object per line, or as plain text when the output is a terminal (see the
    `log_format` setting). They never contain record bodies, tokens, or keys. To see which members the node
    can reach, run `comity node status`.
    """
    home = at.load_signing_context().home
    if detach:
        from comity.node.cli.terminal.background_node import start_in_background

        options = [f"--address={host}" for host in address or ()]
        options += [f"--listen={listen}"] if listen else []
        options += ["--until-eof"] if until_eof else []
        ready = start_in_background(home, log_file, options, as_json=at.as_json)
        _print_ready_message(ready, as_json=at.as_json)
        if not at.as_json:
            Console().print_details(f"Logs are written to {ready['log']}.")
        return
    _save_addresses_and_lock(home, address or [], listen)
    from comity.node.dev.lifeline import exit_when_stdin_closes
    from comity.node.node_dir.tokens import create_missing_tokens

    if until_eof:
        exit_when_stdin_closes()
    if home.tokens.is_dir():
        # Create any missing tokens. Programs that used a deleted token read its replacement.
        create_missing_tokens(home)
    _start_logging(home, log_file)
    # These imports take seconds on a busy machine, so logging is started first.
    import trio

    from comity.node.run import read_node_directory, run_node
    from comity.node.telemetry.systemd import SystemdNotifier

    contents = read_node_directory(home)
    readiness = SystemdNotifier.from_environment(os.environ)

    def on_ready(readiness: NodeReadyInfo) -> None:
        # Objects created during startup are long-lived, so exclude them from garbage collection.
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        # The log contains the same message, so a full disk or a closed pipe on stdout must not stop the node.
        with suppress(OSError):
            _print_ready_message(_build_ready_message(readiness), as_json=at.as_json)

    try:
        transport = select_transport_factory(contents)
        trio.run(partial(run_node, contents, ready=on_ready, make_transport=transport, readiness=readiness))
    except KeyboardInterrupt:
        # The interrupt arrived before the node was ready.
        raise typer.Exit(130) from None


@register_command(app, "stop", "comity node stop", "comity node stop --home NODE_DIR --json")
def stop(at: CommonOptions) -> None:
    """Stop the node and wait for it to exit.

    The node closes its connections, finishes any commit in progress, and closes its store. If the node is not
    running, the command reports that and exits successfully.

    If you don't specify a node directory and the default directory doesn't exist, the command stops the local
    node of the project in the current directory.
    """
    from comity.node.cli.terminal.background_node import stop_local_nodes, stop_node
    from comity.node.cli.terminal.invocation import get_running_command

    signing = at.load_signing_context()
    signing.require_node_directory()
    was_running = (stop_local_nodes if get_running_command().is_local else stop_node)(signing.home)
    message = f"The node in {signing.home.path} {'has stopped' if was_running else 'is not running'}."
    show_lines({"home": str(signing.home.path), "stopped": was_running}, at.as_json, message)


def _print_ready_message(ready: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json(ready)
        return
    addresses = ", ".join(ready["addresses"])
    where = f"listening on {addresses}" if addresses else "not listening for other nodes"
    if not Console().is_brief:
        line = f"{ready['node']} is ready: {where}, local API at {ready['socket']}"
    elif all(address.startswith("/ip4/127.") for address in ready["addresses"]):
        line = f"The node for {ready['member']} is ready."
    else:
        line = f"The node for {ready['member']} is ready: {where}"
    print(line, flush=True)  # noqa: T201


def _save_addresses_and_lock(home: NodeDirectory, addresses: list[str], listen: str | None) -> None:
    """Save the node's addresses, and acquire the process lock to signal immediately that a node is starting.

    Importing the node's modules takes a second or two, so `comity node start` calls this function first.
    """
    from comity.libraries.os_utils.process_lock import acquire_process_lock

    if not home.config.exists():
        return
    if addresses or listen:
        from comity.node.maintenance.own_address import set_address

        set_address(home, addresses, listen)
    acquire_process_lock(home.process_lock)


def select_transport_factory(contents: NodeDirectoryContents) -> TransportFactory:
    """Return a factory for the network transport that connects the node to other members.

    The transport normally uses libp2p. If libp2p isn't installed and the node has only single-member coalitions, the
    factory creates a transport without networking instead.
    """
    from comity.gossip.no_peers import NullTransport
    from comity.node.run import create_libp2p_transport

    files = [
        coalition.file
        for coalition in (contents, *contents.other_coalitions)
        if not coalition.is_former_coalition
    ]
    has_no_partners = all(len(file.current_members) == 1 for file in files)
    if has_no_partners and importlib.util.find_spec("libp2p") is None:
        return lambda _home, _handler: NullTransport()
    return create_libp2p_transport


def _start_logging(home: NodeDirectory, file: Path | None) -> None:
    """Configure logging to a file or to stderr, and write the first log line.

    The log file can be rotated as soon as this function returns.

    Raises:
        `ConfigError`: if the node directory or its settings are invalid, or if the file isn't writable.
    """
    import structlog

    from comity.node.node_dir.config import read_config
    from comity.node.telemetry.log_lines import LogFileHandler, configure_log
    from comity.node.telemetry.signals import ignore_log_rotation_signals

    home.require_private()
    config = read_config(home.config)
    try:
        destination = LogFileHandler(file) if file is not None else sys.stderr
    except OSError as exc:
        raise ConfigError(f"Cannot write to the log file {file}: {exc.strerror}") from exc
    configure_log(config.log_level, destination, config.log_format)
    ignore_log_rotation_signals()
    log = structlog.get_logger("comity.node")
    log.info("node_starting", home=str(home.path.absolute()), version=__version__)


def _build_ready_message(readiness: NodeReadyInfo) -> dict[str, object]:
    return {
        "ready": True,
        "address": readiness.addresses[0] if readiness.addresses else "",
        "addresses": list(readiness.addresses),
        "socket": str(readiness.socket),
        "member": readiness.member,
        "node": readiness.node,
        "coalition": readiness.coalition,
        "epoch": readiness.epoch,
    }
