"""The doctor's checks of the machine: clock, packages, environment, systemd unit, port, disk, and the store's file.

The store is read without a lock, and only if no node has it open: opening it as the node does would write to it.
"""

from __future__ import annotations

import re
import shutil
import sqlite3
import stat
from collections.abc import Iterator
from contextlib import closing, suppress
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from comity.attestation.policy.engine import check_cedar_version
from comity.node.client.expiry_schemas import FREE_BYTES_MIN, FREE_BYTES_WARN
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.service_unit import SYSTEM_UNITS, find_linked_units
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.address import find_bind_problem, split_host_port
from comity.protocol.limits import ASK_AHEAD_S
from comity.protocol.serialization.toml_values import format_utc_timestamp

CLOCKS_APART_S: Final = ASK_AHEAD_S
"""Seconds that an ask may lie ahead of a voter's clock. Voters decline asks that are further ahead."""
YAMUX_PREFIX: Final = "PY_YAMUX_"
YAMUX_MEASURED: Final = {"PY_YAMUX_RELEASE_ON_READ": "0"}
"""The values that the benchmarks set. Other values change how connections send, and their effect is unknown."""
_PINNED: Final = re.compile(r"([A-Za-z0-9_.-]+)(?:\[[^\]]*\])?\s*([^;]*)(?:;\s*extra == .([a-z]+).)?")
_DECLINED: Final = "clock"
_MISSING: Final = "The package is not installed. Install it from Comity's source directory."


def check_clock(examined: DoctorContext) -> list[DoctorFinding]:
    """Compare the clock with signed times, with the node's clock, and with the reasons why members gave no vote."""
    now = examined.clock.now()
    set_it = "timedatectl set-ntp true"
    file = examined.file
    if file is not None and now < (started := decode_epoch(file.epochs[0]).started) - ASK_AHEAD_S:
        text = (
            f"This machine's clock reads {format_utc_timestamp(now)}, which is before epoch 0 was signed"
            f" ({format_utc_timestamp(started)})."
        )
        return [build_error_finding("clock", text, set_it)]
    if not examined.is_responding:
        text = (
            f"The current time is {format_utc_timestamp(now)}."
            " Comparing it with other members' clocks requires a running"
            " node."
        )
        return [build_ok_finding("clock", text)]
    # The node looked at its clock at some moment while it was asked.
    before, after = examined.asked or (now, now)
    node_time = int(examined.answers["status"]["now"])
    apart = node_time - min(max(node_time, before), after)
    if abs(apart) > CLOCKS_APART_S:
        return [
            build_error_finding(
                "clock", f"The node's clock differs from this machine's clock by {apart} seconds.", set_it
            )
        ]
    votes = (vote for row in examined.answers.get("waiting", ()) for vote in row["votes"].items())
    off = sorted({member for member, vote in votes if vote == _DECLINED})
    if off:
        text = (
            f"{', '.join(off)} declined to vote because either their clock or this machine's clock is wrong."
        )
        return [build_warning_finding("clock", text, set_it)]
    # The node's answers do not include declined votes on intents that were decided anyway.
    return [
        build_ok_finding(
            "clock",
            f"The current time is {format_utc_timestamp(now)}. No member has declined to vote on a waiting step because"
            " of clock skew.",
        )
    ]


def check_packages(_: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the packages of a node are installed, and that pinned packages have the pinned version."""
    problems: list[DoctorFinding] = []
    mended = "pip install '/path/to/comity[node]'"
    for name, pinned in _iter_required_packages():
        installed = _get_installed_version(name)
        if installed is None and name == "libp2p":
            text = f"The node can't connect to other members without this package. {_MISSING}"
            problems.append(build_warning_finding("packages", text, mended, about=name))
        elif (name, installed) == ("joserfc", None):
            # The check of the settings asks for it, if they name a login provider.
            continue
        elif installed is None:
            problems.append(build_error_finding("packages", _MISSING, mended, about=name))
        elif pinned and installed != pinned:
            text = f"Version {installed} is installed, but Comity requires {pinned}."
            problems.append(build_error_finding("packages", text, mended, about=name))
    problem = check_cedar_version(_get_installed_version("cedarpy") or "none")
    if problem is not None:
        problems.append(build_error_finding("packages", str(problem), mended, about="cedarpy"))
    yield from problems
    if not problems:
        yield build_ok_finding(
            "packages",
            f"comity {_get_installed_version('comity')} and libp2p {_get_installed_version('libp2p')} are"
            " installed, and all pinned"
            " versions match.",
        )


def _iter_required_packages() -> Iterator[tuple[str, str]]:
    """Yield the packages that a node needs, each with its pinned version, or an empty text if it has none."""
    for line in metadata.requires("comity") or ():
        match = _PINNED.fullmatch(line.strip())
        if match is not None and match[3] in (None, "node"):
            wanted = match[2].strip()
            yield match[1], wanted.removeprefix("==") if wanted.startswith("==") else ""


def _get_installed_version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def check_environment_variables(examined: DoctorContext) -> list[DoctorFinding]:
    """Warn of variables that change how the network library sends."""
    yamux = {name: value for name, value in examined.environment.items() if name.startswith(YAMUX_PREFIX)}
    strange = sorted(name for name, value in yamux.items() if YAMUX_MEASURED.get(name) != value)
    if strange:
        text = (
            "These environment variables change how the node sends network traffic, with untested effects:"
            f" {', '.join(strange)}"
        )
        return [build_warning_finding("environment", text, f"unset {' '.join(strange)}")]
    text = (
        "The network tuning variables are set only to tested values."
        if yamux
        else "No environment variables affect how the node sends network traffic."
    )
    return [build_ok_finding("environment", text)]


def check_service_unit(examined: DoctorContext, units: Path = SYSTEM_UNITS) -> Iterator[DoctorFinding]:
    """Warn if systemd reads its unit from the node directory."""
    for unit in find_linked_units(examined.home, units):
        text = (
            f"{unit} is a symlink into the node directory, so the node's user could edit the unit to gain"
            " root access. Review the file, then replace the symlink with a copy."
        )
        copy = f"sudo install -m 0644 {quote_for_shell(unit.resolve())} {quote_for_shell(unit)}"
        yield build_warning_finding(
            "home", text, f"{copy} && sudo systemctl reenable {quote_for_shell(unit.name)}", about=unit.name
        )


def check_ports(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the node has its ports, or could have them."""
    if examined.config is None:
        yield build_skipped_finding("port", "Requires valid settings.")
        return
    listen, dials_out = (
        examined.config.listen,
        "The node opens no port for other nodes and makes only outbound connections.",
    )
    if examined.is_up and not examined.is_responding:
        yield build_skipped_finding("port", "The node is running but not responding.")
        return
    if examined.is_responding:
        listens = ", ".join(examined.answers["status"]["listens"]) or listen
        yield build_ok_finding("port", f"The node is listening on {listens}." if listens else dials_out)
        return
    _, _, host, _, number = (listen or "////0").split("/")
    problems = [*check_port_available("port", "`listen`", host, int(number))]
    optional = {
        "`metrics_listen`": examined.config.metrics_listen,
        "`listen` under [page]": examined.config.page_listen,
    }
    for key, address in optional.items():
        problems += check_port_available("port", key, *split_host_port(address)) if address else ()
    if problems:
        yield from problems
    elif number == "0":
        changes = (
            "The port changes on every start, so this node must initiate connections to the other nodes."
        )
        yield build_ok_finding("port", changes if listen else dials_out)
    else:
        yield build_ok_finding("port", f"{listen} is available.")


def check_port_available(
    check: str, key: str, host: str, number: int, about: str = ""
) -> Iterator[DoctorFinding]:
    """Yield a finding if the node could not listen at the address of a setting."""
    problem = find_bind_problem(host, number) if number else None
    if problem is not None:
        text = (
            f"Can't listen on port {number} of {host} ({problem}). Free the port, or change {key} in"
            " node.toml."
        )
        yield build_error_finding(check, text, f"ss -ltnp 'sport = :{number}'", about)


def check_disk_space(examined: DoctorContext) -> list[DoctorFinding]:
    place = examined.store_path.parent if examined.store_path is not None else examined.home.path
    try:
        free = shutil.disk_usage(place).free
    except OSError as exc:
        return [
            build_error_finding("disk", f"{place}: {exc.strerror or exc}", f"df {quote_for_shell(place)}")
        ]
    text = f"The disk that contains the store has {free // 1_048_576} MiB free."
    if free < FREE_BYTES_MIN:
        return [
            build_error_finding(
                "disk",
                f"{text} The node will stop if it can't write to the store.",
                f"df {quote_for_shell(place)}",
            )
        ]
    if free < FREE_BYTES_WARN:
        return [build_warning_finding("disk", text, f"df {quote_for_shell(place)}")]
    return [build_ok_finding("disk", text)]


def check_store_file(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the store's file is private, is a store, and has a schema that this release reads."""
    path = examined.store_path
    if path is None:
        return [build_skipped_finding("store", "Requires valid settings.")]
    if examined.is_responding or examined.is_up:
        return [build_ok_finding("store", "The store is in use by the running node.")]
    if not path.exists():
        return [build_ok_finding("store", "The store will be created when the node first starts.")]
    if stat.S_IMODE(path.stat().st_mode) & (stat.S_IRWXG | stat.S_IRWXO):
        return [
            build_error_finding(
                "store", f"{path} is accessible to other users.", f"chmod 600 {quote_for_shell(path)}"
            )
        ]
    return [_check_store_schema(path)]


def _check_store_schema(path: Path) -> DoctorFinding:
    from comity.node.store.tables import SCHEMA

    log = path.with_name(f"{path.name}-wal")
    unfinished = log.exists() and log.stat().st_size > 0
    try:
        facts = _read_store_metadata(path)
    except sqlite3.Error as exc:
        problem = (
            f"Can't read {path} ({exc}). If you have a backup, restore it with `comity node restore` (see"
            " docs/recovery.md#restore). Only if you have no backup, move the store aside with the command"
            " below. The node will then start with an empty store, and any records that no partner has a"
            " copy of will be lost."
        )
        return build_error_finding(
            "store", problem, f"mv {quote_for_shell(path)} {quote_for_shell(f'{path}.damaged')}"
        )
    if not facts and unfinished:
        return build_skipped_finding(
            "store",
            "The store was not closed cleanly. The node will recover the pending writes when it next starts.",
        )
    if not facts:
        return build_error_finding(
            "store",
            f"{path} is not a Comity store.",
            f"mv {quote_for_shell(path)} {quote_for_shell(f'{path}.other')}",
        )
    schema = str(facts.get("schema"))
    if schema not in map(str, range(1, SCHEMA + 1)):
        problem = (
            f"The store uses schema {schema}, but this version of Comity supports only schemas 1 to {SCHEMA}."
        )
        problem += " Install a newer version from Comity's source directory."
        return build_error_finding("store", problem, "pip install --upgrade '/path/to/comity[node]'")
    ended = (
        "was not closed cleanly and will be recovered when the node next starts"
        if unfinished
        else "was closed cleanly"
    )
    older = "" if schema == str(SCHEMA) else f" The node will upgrade it to schema {SCHEMA} at startup."
    return build_ok_finding(
        "store", f"The store (schema {schema}, {path.stat().st_size // 1_024} KiB) {ended}.{older}"
    )


def _read_store_metadata(path: Path) -> dict[str, Any]:
    """Read the facts that a store keeps about itself. They are empty if the file is a database of another kind.

    Raises:
        sqlite3.Error: the file is not a database, or one of its pages is damaged.
    """
    with closing(_connect_read_only(path)) as connection:
        tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_master")}
        (integrity,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        if integrity != "ok":
            raise sqlite3.DatabaseError("database disk image is malformed")
        return dict(connection.execute("SELECT name, value FROM facts")) if "facts" in tables else {}


def _connect_read_only(path: Path) -> sqlite3.Connection:
    """Open a connection that makes no lock, log or index beside the file.

    The connection also reads the log of a store that was not closed. After a kill, changes may be partly in the log and
    partly in the file: together they are sound.
    """
    connection = sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&vfs=unix-none", uri=True)
    # An exclusive connection needs no index of the log that other processes could read.
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    return connection


def read_latest_epoch(path: Path, coalition: bytes) -> tuple[int, bytes] | None:
    """Return number and id of the newest epoch in a closed store; None if it has no epoch or cannot be read."""
    query = (
        "SELECT number, id FROM records WHERE kind = 'epoch' AND coalition = ? ORDER BY number DESC LIMIT 1"
    )
    try:
        with closing(_connect_read_only(path)) as connection:
            row = connection.execute(query, (coalition,)).fetchone()
    except sqlite3.Error:
        return None
    return (int(row[0]), bytes(row[1])) if row is not None else None


def is_store_reverted(path: Path, key: bytes) -> bool:
    """Whether a closed store notes that its disk was set back under the key with this id."""
    with suppress(sqlite3.Error), closing(_connect_read_only(path)) as connection:
        return bool(
            connection.execute("SELECT 1 FROM logs WHERE key = ? AND ahead != x''", (key,)).fetchone()
        )
    return False


CHECKS: Final = (
    check_clock,
    check_packages,
    check_environment_variables,
    check_service_unit,
    check_ports,
    check_disk_space,
    check_store_file,
)
