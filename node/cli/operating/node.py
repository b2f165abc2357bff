"""`comity node init`, `start` and `stop`: make a node's home, run the node, and end it."""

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
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    NewHomeArgument,
    NewOrganizationKeyOption,
    PassphraseOption,
    flag,
    hand_of,
    option,
)
from comity.node.cli.terminal.output import Console, print_json, show, show_lines
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.coalition.cards import Card
    from comity.node.home.home import Home
    from comity.node.run import HomeContents, MakeTransport, Ready

app = new_app("node", "Create, run, check and back up a node.")


AddressesOption = Annotated[
    list[str] | None,
    option(
        "ADDRESS",
        "An address where others reach the node, if it is not the one where it listens. May be repeated. With `none`"
        " the node only dials out, and opens no port.",
    ),
]
PartnersAddressOption = Annotated[
    list[str] | None,
    option(
        "HOST:PORT",
        "The address at which partners reach the node. It then listens on all interfaces at that port. May be"
        " repeated. With `none` the node only dials out, and opens no port. The node keeps this setting.",
    ),
]
ListenOption = Annotated[
    str | None,
    option("ADDRESS", "The address where the node listens, if it differs from the one that --address gives."),
]
DetachOption = Annotated[
    bool,
    flag(
        "--detach",
        "Run the node in the background, and return when it is ready. Without --log-file, the log goes to"
        " logs/node.log in the node directory.",
    ),
]
NamespacesOption = Annotated[
    list[str] | None,
    option("DOMAIN", "Another domain in which the organization writes assets. May be repeated."),
]


@command(
    app,
    "init",
    "comity node init --member clinic-north.example ~/.comity",
    "comity node init --member clinic-north.example --listen 0.0.0.0:4001"
    " --address node.clinic-north.example:4001 HOME",
    "comity node init --member clinic-north.example --organization-key /media/stick/organization.pem HOME",
)
def init(
    member: Annotated[
        str, option("DOMAIN", "The organization, as its domain in lower case, e.g. clinic-north.example.")
    ],
    home: NewHomeArgument = None,
    node: Annotated[str, option("NAME", "The name of the node within the organization.")] = "n1",
    listen: Annotated[
        str | None,
        option(
            "ADDRESS",
            "The address where the node listens for other nodes: host:port. Default: 127.0.0.1:4001.",
        ),
    ] = None,
    address: AddressesOption = None,
    namespace: NamespacesOption = None,
    organization_key: NewOrganizationKeyOption = None,
    encrypt: Annotated[
        bool, flag("--encrypt", "Encrypt the new organization key with a passphrase.")
    ] = False,
    purpose: Annotated[str, option("NAME", "The purpose of steps that do not name one.")] = "",
    observe: Annotated[
        bool,
        flag("--observe", "Put all assets in audit mode: they run as before, until comity audit-mode end."),
    ] = False,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a node directory: keys, tokens, settings, and the public card for other members.

    The organization's key signs the coalition's configuration, certificates and credentials. A running node never
    needs it: once the node is certified, keep the key elsewhere.
    """
    from comity.node.maintenance.new_home import NewHome, make_home
    from comity.node.maintenance.own_address import NONE

    hand = hand_of(home, passphrase_file)
    wanted = NewHome(
        member=member,
        node=node,
        listen=listen or ("" if address == [NONE] else "127.0.0.1:4001"),
        addresses=tuple(address or ()),
        namespaces=tuple(namespace or ()),
        purpose=purpose,
        organization_key=organization_key,
        encrypt=encrypt,
        observe=observe,
    )
    card, notes = make_home(hand.home, wanted, hand.passphrase)
    if "." not in card.member:
        notes.append(
            f"{card.member} has no dot. An organization is named by its domain, e.g. {card.member}.example, and "
            f"cannot change it later. If that is not what you want, remove {hand.home.path} and make it again"
        )
    value = {
        "home": str(hand.home.path),
        "member": card.member,
        "node": card.node,
        "card": str(hand.home.card),
        "settings": str(hand.home.config),
        "addresses": list(card.addresses),
        "notes": notes,
    }

    show(value, as_json, lambda out: _say_made(out, hand.home, card, notes))


def _say_made(out: Console, home: Home, card: Card, notes: list[str]) -> None:
    out.print(f"Made {home.path} for {card.node}.")
    out.print(f"  Public card:  {home.card}")
    out.print(f"  Settings:     {home.config}; after you change them: comity config check --home {home.word}")
    for note in notes:
        out.print(f"  Note: {note}")
    out.print("Next: give the card to the member that drafts the coalition, or that admits you to one")
    out.print("(comity coalition admit). Or draft a coalition yourself, with the cards of the others:")
    out.print("  comity policy template site/")
    out.print(
        f"  comity coalition new --home {home.word} --name NAME --card {home.card} --card OTHER.toml"
        " --taxonomy site/taxonomy.toml --policy site/policy.toml"
    )


@command(
    app,
    "start",
    "comity node start --detach",
    "comity node start --home HOME",
    "comity node start --address node.clinic-north.example:4001",
    "comity node start --home HOME --json --log-file node.log",
)
def start(
    at: CommonOptions,
    log_file: Annotated[
        Path | None,
        option(
            "FILE",
            "Append the log to this file instead of writing it to the error output. The file may be rotated.",
            "--log-file",
        ),
    ] = None,
    until_eof: Annotated[
        bool,
        flag(
            "--until-eof",
            "End the node when the standard input ends. Use this in a program that starts a node and may be "
            "killed.",
        ),
    ] = False,
    address: PartnersAddressOption = None,
    listen: ListenOption = None,
    detach: DetachOption = False,
) -> None:
    """Run the node until Ctrl-C or `comity node stop`. It prints one line when it is ready.

    With --json that line is an object with `ready`, `address` and `socket`. The log has one JSON object per line, or
    plain text if it goes to a terminal (`log_format`). It never contains record bodies, tokens or keys.
    `comity node status` shows which members the node reaches.
    """
    place = at.hand().home
    if detach:
        options = [f"--address={host}" for host in address or ()]
        options += [f"--listen={listen}"] if listen else []
        options += ["--until-eof"] if until_eof else []
        _detach(place, log_file, options, as_json=at.as_json)
        return
    _claim_home(place, address or [], listen)
    from comity.node.dev.lifeline import end_with_input
    from comity.node.home.tokens import make_tokens

    if until_eof:
        end_with_input()
    if place.tokens.is_dir():
        # Make tokens that are missing. Programs that had a copy read the new one.
        make_tokens(place)
    _begin_log(place, log_file)
    # These imports take seconds on a busy machine, so the log has begun before.
    import trio

    from comity.node.run import read_home_contents, run_node
    from comity.node.telemetry.systemd import Readiness

    contents = read_home_contents(place)
    readiness = Readiness.of_environment(os.environ)

    def ready(readiness: Ready) -> None:
        # The objects of the start stay, so Python need look for garbage only among later ones.
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        # The log says the same. A full disk or a closed pipe behind the output does not end the node.
        with suppress(OSError):
            _say_ready(_ready_value(readiness), as_json=at.as_json)

    try:
        transport = transport_for(contents)
        trio.run(partial(run_node, contents, ready=ready, make_transport=transport, readiness=readiness))
    except KeyboardInterrupt:
        # The interrupt came before the node was ready.
        raise typer.Exit(130) from None


@command(app, "stop", "comity node stop", "comity node stop --home HOME --json")
def stop(at: CommonOptions) -> None:
    """Stop the node, and wait until it has ended. If no node runs, the command says so and succeeds.

    The node closes its connections, and closes its store after the current commit.
    """
    from comity.node.cli.operating.node_detach_and_stop import stop_node

    hand = at.hand()
    hand.require_made()
    was_running = stop_node(hand.home)
    sentence = f"The node of {hand.home.path} {'has stopped' if was_running else 'is not running'}."
    show_lines({"home": str(hand.home.path), "stopped": was_running}, at.as_json, sentence)


def _detach(home: Home, log_file: Path | None, options: list[str], *, as_json: bool) -> None:
    from comity.node.cli.operating.node_detach_and_stop import start_detached
    from comity.node.home.config import read_config

    # A folder that is no sound home gets no log.
    home.require_private()
    read_config(home.config)
    log = (log_file or home.logs / "node.log").absolute()
    _say_ready(start_detached(home, log, options, as_json=as_json), as_json=as_json)
    if not as_json:
        Console().print(f"Its log is {log}.")


def _say_ready(ready: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json(ready)
    else:
        where = ", ".join(ready["addresses"]) or "no port"
        print(f"{ready['node']} is ready: listens on {where}, answers on {ready['socket']}", flush=True)  # noqa: T201


def _claim_home(home: Home, addresses: list[str], listen: str | None) -> None:
    """Keep the addresses, and show at once that a node is starting: the next imports take a second or two."""
    from comity.node.host.process_lock import hold_process_lock

    if not home.config.exists():
        return
    if addresses or listen:
        from comity.node.maintenance.own_address import set_address

        set_address(home, addresses, listen)
    hold_process_lock(home.process_lock)


def transport_for(contents: HomeContents) -> MakeTransport:
    """Return what connects a node with other members: libp2p. A coalition of one also works without that package."""
    from comity.gossip.no_peers import NoPeers
    from comity.node.run import libp2p_transport

    files = [part.file for part in (contents, *contents.further) if not part.is_past]
    is_alone = all(len(file.in_force) == 1 for file in files)
    if is_alone and importlib.util.find_spec("libp2p") is None:
        return lambda _house, _handler: NoPeers()
    return libp2p_transport


def _begin_log(home: Home, file: Path | None) -> None:
    """Send the log to a file, or to the error output, and write its first line. From now on, it may be rotated.

    Raises:
        ConfigError: the home or its settings are not sound, or the file cannot be written.
    """
    import structlog

    from comity.node.home.config import read_config
    from comity.node.telemetry.log_lines import RotatedFile, configure_log
    from comity.node.telemetry.signals import outlast_signals

    home.require_private()
    config = read_config(home.config)
    try:
        to = RotatedFile(file) if file is not None else sys.stderr
    except OSError as exc:
        raise ConfigError(f"{file}: cannot be written: {exc.strerror}") from exc
    configure_log(config.log_level, to, config.log_format)
    outlast_signals()
    log = structlog.get_logger("comity.node")
    log.info("node_starting", home=str(home.path.absolute()), version=__version__)


def _ready_value(readiness: Ready) -> dict[str, object]:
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
