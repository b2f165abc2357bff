"""`comity node`: make a node's home, run the node, and show its state."""

from __future__ import annotations

import gc
import importlib.util
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from comity.node.cli.decisions.working import term
from comity.node.cli.output.progress import work
from comity.node.cli.output.terminal import (
    NEGATIVE,
    Here,
    JsonOption,
    PassphraseOption,
    argument,
    command,
    counted,
    fail,
    flag,
    hand_of,
    new_app,
    number,
    option,
    print_json,
    short,
    show,
    table,
    when,
)
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.console import Console

    from comity.node.client import NodeClient
    from comity.node.client.answers import Misbehaviour, NodeStatus
    from comity.node.coalition.cards import Card
    from comity.node.home.home import Home
    from comity.node.run import HomeContents, MakeTransport, Ready

app = new_app("node", "Make a node's home, run the node, and check it.")
config = new_app("config", "Check the settings of a node.")

POLL_S: Final = 0.2
WITHIN_S_MAX: Final = 3_600.0


AddressesOption = Annotated[
    list[str] | None,
    option(
        "ADDRESS",
        "An address where others reach the node, if it is not the one where it listens. May be repeated.",
    ),
]
NamespacesOption = Annotated[
    list[str] | None,
    option("DOMAIN", "Another domain in which the organization writes assets. May be repeated."),
]
NewOrganizationKeyOption = Annotated[
    Path | None,
    option(
        "FILE",
        "The file for the organization's key outside the home, e.g. on a USB stick. It is used if it "
        "exists, and otherwise made.",
        "--organization-key",
    ),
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
    home: Annotated[
        Path | None, argument("HOME", "The home folder to make. Default: COMITY_HOME, or else ~/.comity.")
    ] = None,
    node: Annotated[str, option("NAME", "The name of the node within the organization.")] = "n1",
    listen: Annotated[
        str, option("ADDRESS", "The address where the node listens for other nodes: host:port.")
    ] = "/ip4/127.0.0.1/tcp/4001",
    address: AddressesOption = None,
    namespace: NamespacesOption = None,
    organization_key: NewOrganizationKeyOption = None,
    encrypt: Annotated[
        bool, flag("--encrypt", "Encrypt the new organization key with a passphrase.")
    ] = False,
    purpose: Annotated[str, option("NAME", "The purpose of steps that do not name one.")] = "",
    observe: Annotated[
        bool,
        flag("--observe", "Put all assets under observation: they run as before, until comity observe end."),
    ] = False,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a node's home: keys, tokens, settings, and the public card for other members.

    The organization's key signs epochs, certificates and credentials. A running node never needs it: once the node is
    certified, keep the key elsewhere.
    """
    from comity.node.maintenance.new_home import NewHome, make_home

    hand = hand_of(home, passphrase_file)
    wanted = NewHome(
        member=member,
        node=node,
        listen=listen,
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
    app, "start", "comity node start --home HOME", "comity node start --home HOME --json --log-file node.log"
)
def start(
    at: Here,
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
) -> None:
    """Run the node in the foreground until you interrupt it (Ctrl-C). It prints one line when it is ready.

    With --json that line is an object with `ready`, `address` and `socket`. The log has one JSON object per line, or
    words if it goes to a terminal (`log_format`). It never contains bodies, tokens or keys. In another terminal,
    `comity node status` shows which members the node reaches.
    """
    import os

    from comity.node.client.process_lock import hold_process_lock

    place = at.hand().home
    if place.config.exists():
        # The next imports take a second or two.
        hold_process_lock(place.process_lock)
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

    house = read_home_contents(place)
    readiness = Readiness.of_environment(os.environ)

    def ready(said: Ready) -> None:
        _collect_later_objects()
        # The log says the same. A full disk or a closed pipe behind the output does not end the node.
        with suppress(OSError):
            if at.as_json:
                print_json(_ready_value(said))
            else:
                where = ", ".join(said.addresses) or "no address"
                print(f"{said.node} is ready: listens on {where}, answers on {said.socket}", flush=True)  # noqa: T201

    async def run() -> None:
        await run_node(house, ready=ready, make_transport=transport_for(house), readiness=readiness)

    try:
        trio.run(run)
    except KeyboardInterrupt:
        # The interrupt came before the node was ready.
        raise typer.Exit(130) from None


def transport_for(house: HomeContents) -> MakeTransport:
    """Return what connects a node with other members: libp2p. A coalition of one also works without that package."""
    from comity.gossip.no_peers import NoPeers
    from comity.node.coalition.founding import epoch_of
    from comity.node.run import libp2p_transport

    files = [each.file for each in (house, *house.further) if not each.is_past]
    is_alone = all(file.epochs and len(epoch_of(file.epochs[-1]).members) == 1 for file in files)
    if is_alone and importlib.util.find_spec("libp2p") is None:
        return lambda _house, _handler: NoPeers()
    return libp2p_transport


def _collect_later_objects() -> None:
    """Have Python look for garbage only among objects that are made from now on. Those of the start stay."""
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)


def _begin_log(home: Home, file: Path | None) -> None:
    """Send the log to a file, or to the error output, and write its first line. From now on, it may be rotated.

    Raises:
        ConfigError: the home or its settings are not sound, or the file cannot be written.
    """
    import sys

    import structlog

    from comity import __version__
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


def _ready_value(said: Ready) -> dict[str, object]:
    """Return the JSON value that says that a node is ready."""
    return {
        "ready": True,
        "address": said.addresses[0] if said.addresses else "",
        "addresses": list(said.addresses),
        "socket": str(said.socket),
        "member": said.member,
        "node": said.node,
        "coalition": said.coalition,
        "epoch": said.epoch,
    }


@command(
    app, "status", "comity node status", "comity node status --until all --within 30 --json", in_each=True
)
def status(
    at: Here,
    until: Annotated[
        Literal["quorum", "all"] | None,
        typer.Option(
            help="Wait until the node runs and votes, and a quorum or all members are in reach. Status 1 if that "
            "takes too long."
        ),
    ] = None,
    within: Annotated[
        float, number(0.0, WITHIN_S_MAX, "Wait at most this long, with --until.", metavar="SECONDS")
    ] = 30.0,
) -> None:
    """Show the state of the node: which members it reaches, whether a decision is possible, and what is open."""
    from comity.node.client import NodeError
    from comity.node.core.reach import OUT

    try:
        with work("waiting", as_json=at.as_json) as shown:
            said = awaited_status(at.hand().reader(), until, within if until is not None else 0.0, shown.told)
    except NodeError as exc:
        if exc.code == OUT and until is not None:
            # This coalition decides nothing, however well the others do.
            fail(exc, as_json=at.as_json)
        raise
    is_late = until is not None and not _reached(said, until)

    def say(out: Console) -> None:
        _say_status(out, said)
        for each in said.get("coalitions_out", ()):
            out.print(f"The coalition {each['name']} is out: {each['problem']}.")
        if until is not None and is_late:
            _say_late(out, said, until)

    show(said, at.as_json, say)
    if is_late:
        raise typer.Exit(NEGATIVE)


def awaited_status(
    client: NodeClient, until: str | None, within_s: float, told: Callable[[str], None] = lambda _: None
) -> NodeStatus:
    """Return the node's status as soon as it is as wanted, or when the time is over.

    Args:
        told: is called with the reason for the wait.
    """
    from comity.node.client import NodeNotRunningError
    from comity.node.client.node_errors import NodeStartingError

    deadline = time.monotonic() + within_s
    while True:
        late = time.monotonic() >= deadline
        try:
            said = client.status()
        except NodeNotRunningError as exc:
            # The user may have started the node a moment ago.
            if late and until is not None and isinstance(exc, NodeStartingError):
                raise NodeStartingError(
                    f"not reached within {within_s:g} s: {exc.message}",
                    hint="a node starts slowly on a busy machine. Wait longer, with --within",
                ) from None
            if late:
                raise
            told("waiting for the node to start")
        else:
            if late or until is None or _reached(said, until) or not _is_member(said):
                return said
            told(_waits_for(said, until))
        time.sleep(POLL_S)


def _is_member(said: NodeStatus) -> bool:
    return any(each["self"] for each in said["members"])


def _reached(said: NodeStatus, until: str) -> bool:
    if not (said["governance_complete"] and said["votes"] and _is_member(said)):
        return False
    if said.get("undecidable"):
        return False
    return bool(said["quorum_reachable"] if until == "quorum" else said["reachable"] == len(said["members"]))


def _waits_for(said: NodeStatus, until: str) -> str:
    """Return the reason for the wait, in one line."""
    if not said["governance_complete"]:
        return "waiting for taxonomy and policies"
    if said.get("undecidable") and said["reachable"] >= said["quorum"]:
        return "waiting: members cannot meet, so no decision is possible"
    wanted = said["quorum"] if until == "quorum" else len(said["members"])
    if said["reachable"] < wanted:
        return f"waiting: {counted(said['reachable'], 'member')} in reach, {wanted} are needed"
    if until == "quorum" and not said["quorum_reachable"]:
        return f"waiting: {_votes_missing(said)}"
    return "waiting: the node reads the records of other members, and does not vote yet"


def _can_decide(said: NodeStatus) -> str:
    if said["quorum_reachable"]:
        return "a decision can come about"
    if said.get("undecidable") and said["reachable"] >= said["quorum"]:
        return "no decision is possible"
    return "no quorum is in reach" if said["reachable"] < said["quorum"] else _votes_missing(said)


def _votes_missing(said: NodeStatus) -> str:
    """Return which members are in reach, but cast votes that do not count. So the others are no quorum."""
    silent = [each["member"] for each in said["members"] if each["connected"] and not each["counted"]]
    return f"the votes of {', '.join(silent)} do not count, so nothing can be decided"


def _say_late(out: Console, said: NodeStatus, until: str) -> None:
    """Say why the node is not as wanted yet, and what to do next."""
    if not _is_member(said):
        return
    out.print(f"Not reached in time: {_waits_for(said, until).removeprefix('waiting: ')}.")
    away = [each["member"] for each in said["members"] if not each["connected"]]
    is_in_reach = said["reachable"] >= said["quorum"]
    if is_in_reach and (said.get("undecidable") or (until == "quorum" and not said["quorum_reachable"])):
        out.print("The reason, and what to do: comity node status")
    elif away:
        out.print(f"Ask {', '.join(away)} whether their nodes run: comity node status")
        out.print("If they do, look for the cause here and there: comity node doctor")
    else:
        out.print(
            f"All members are in reach, so wait longer: comity node status --until {until} --within 300"
        )


def _why_no_vote(others: int) -> str:
    """Say why a member's node does not vote yet. `others` are the members whose records it needs."""
    if not others:
        return "The node has just started, and votes in a few seconds."
    return (
        f"The node does not vote yet: first it reads the records of {counted(others, 'other member')}. It never votes"
        " on requests from before it began."
    )


def _say_obstacles(out: Console, said: NodeStatus) -> None:
    if said.get("undecidable"):
        out.print(f"No decision is possible: {said['undecidable']}.")
    if not said["votes"]:
        out.print(_why_no_vote(said["quorum"] - 1))
    if not said["governance_complete"]:
        out.print("Taxonomy or policies of the epoch have not arrived yet: nothing can be judged.")
    if not said["engine_accepted"]:
        out.print(
            "This version judges by an engine that the coalition does not accept: its votes do not count."
        )


def _say_status(out: Console, said: NodeStatus) -> None:
    out.print(f"{said['node']} runs since {when(said['started'])}")
    if not _is_member(said):
        out.print(
            f"{said['member']} is no member of {said['coalition_name']} in epoch {said['epoch']}. Its node shows and "
            "exports what it has, and takes part in no decision."
        )
        out.print(
            "To come back, send your card to a member, which runs: comity coalition admit CARD --out FILE"
        )
        return
    out.print(f"Coalition {said['coalition_name']}, epoch {said['epoch']}: {said['tolerance']}.")
    out.print(
        f"{said['reachable']} of {len(said['members'])} members in reach, a quorum is {said['quorum']}: "
        f"{_can_decide(said)}."
    )
    _say_obstacles(out, said)
    table(
        out,
        ("MEMBER", "IN REACH", "SINCE", "VERSION"),
        (
            (
                each["member"],
                "this node" if each["self"] else "yes" if each["connected"] else "no",
                when(each["since"]) if each["since"] else "never since this node began",
                # A node that was not restarted since the upgrade may not say it.
                ", ".join(each.get("versions", ())) or "unknown",
            )
            for each in said["members"]
        ),
        "",
    )
    away = [each["member"] for each in said["members"] if not each["connected"] and not each["problem"]]
    if away:
        out.print(
            f"If the address of {' or '.join(away)} has changed, join with the coalition.toml in the home of its node:"
        )
        out.print("  comity coalition join FILE")
    for each in said["members"]:
        if each["problem"]:
            out.print(f"{each['member']}: {each['problem']}.")
            if each["cure"]:
                out.print(f"  {each['cure']}")
        if each["misbehaviour"]["count"]:
            _say_misbehaviour(out, each["member"], each["misbehaviour"], counted=each["counted"])
    for name, proofs in said["misbehaviour_of_others"].items():
        _say_misbehaviour(out, name, proofs, counted=True)
    listed = ", ".join(f"{count} {standing}" for standing, count in said["intents"].items())
    out.print(f"Own intents: {listed or 'none'}.")
    for waits in said["waiting"]:
        needs = " and ".join(term(need) for need in waits["needs"])
        out.print(
            f"  {short(waits['intent'])} {waits['standing']}: {' '.join(waits['assets'])}"
            + (f"; needs {needs}" if needs else "")
        )
    if said["waiting"]:
        out.print("`comity waiting` says why, and what to do.")


def _say_misbehaviour(out: Console, member: str, said: Misbehaviour, *, counted: bool) -> None:
    proofs = said["proofs"]
    rules = ", ".join(sorted({each["rule"] for each in proofs}))
    held = "1 proof is held" if said["count"] == 1 else f"{said['count']} proofs are held"
    without = "" if counted else "; its votes make up no quorum before the next epoch"
    out.print(f"{member} is shown to have contradicted itself ({rules}): {held}{without}.")
    first = short(proofs[0]["id"])
    out.print(f"To let anybody verify this: comity lineage export {first} --out proof.bundle")


@command(config, "check", "comity config check", "comity config check --home HOME")
def check(at: Here) -> None:
    """Check the files that a node needs to start: settings, keys, tokens, card and coalition file.

    Nothing is started. An error names file, line and key, and the nearest valid name.
    """
    from comity.node.maintenance.config_check import check_home

    hand = at.hand()
    checked = check_home(hand.home)
    value = {
        "home": str(hand.home.path),
        "node": checked.config.node,
        "listen": checked.config.listen,
        "coalition": checked.coalition is not None,
        "warnings": list(checked.warnings),
    }

    def say(out: Console) -> None:
        for each in checked.warnings:
            out.print(f"warning: {each}")
        out.print(
            f"{hand.home.config} and the files beside it are sound: {checked.config.node}, {checked.config.listen}"
        )
        if checked.coalition is None:
            out.print("It belongs to no coalition yet: comity coalition join FILE")

    show(value, at.as_json, say)
