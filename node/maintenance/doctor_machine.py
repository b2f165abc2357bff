"""The host checks of `comity node doctor`: clock, packages, environment, systemd unit, ports, disk, and store.

The checks read the store's database file without locking it, and only if no node has it open. They avoid the node's
normal way of opening the store, because that writes to the file.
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
from comity.libraries.os_utils.landlock import (
    LANDLOCK_SIGNALS_VERSION,
    NO_LANDLOCK_HINT,
    NO_LANDLOCK_PROBLEM,
    get_landlock_version,
)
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
from comity.node.messages.commands import INSTALL_NODE_COMMAND
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.address import find_bind_problem, split_host_port
from comity.node.node_dir.metrics_token import find_metrics_token_problem
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.toml_values import format_utc_timestamp

CLOCK_SKEW_MAX_S: Final = VOTE_REQUEST_AHEAD_S
"""Number of seconds that a vote request's timestamp may be ahead of a voter's clock. Voters decline requests that are
further ahead.
"""
YAMUX_PREFIX: Final = "PY_YAMUX_"
YAMUX_TESTED_VALUES: Final = {"PY_YAMUX_RELEASE_ON_READ": "0"}
"""The values that the benchmarks use. Other values change how connections send data, with unknown effects."""
_REQUIREMENT_PATTERN: Final = re.compile(
    r"([A-Za-z0-9_.-]+)(?:\[[^\]]*\])?\s*([^;]*)(?:;\s*extra == .([a-z]+).)?"
)
_CLOCK_DECLINE_CODE: Final = "clock"
_MISSING_PACKAGE_MESSAGE: Final = "The package is not installed. Install it from Comity's source directory."


def check_clock(context: DoctorContext) -> list[DoctorFinding]:
    """Check whether this machine's clock appears to be wrong.

    The clock is compared with the time at which the coalition was created, and with the running node's clock. The check
    also warns if a member has declined to vote because a request's timestamp was too far from that member's clock.
    """
    now = context.clock.now()
    sync_command = "timedatectl set-ntp true"
    file = context.file
    if file is not None and now < (started := decode_epoch(file.epochs[0]).started) - VOTE_REQUEST_AHEAD_S:
        text = (
            f"This machine's clock reads {format_utc_timestamp(now)}, which is before epoch 0 was signed"
            f" ({format_utc_timestamp(started)})."
        )
        return [build_error_finding("clock", text, sync_command)]
    if not context.is_responding:
        text = (
            f"The current time is {format_utc_timestamp(now)}."
            " Comparing it with other members' clocks requires a running"
            " node."
        )
        return [build_ok_finding("clock", text)]
    # The node read its clock at some point during the status request.
    before, after = context.status_request_times or (now, now)
    node_time = int(context.responses["status"]["now"])
    skew = node_time - min(max(node_time, before), after)
    if abs(skew) > CLOCK_SKEW_MAX_S:
        return [
            build_error_finding(
                "clock",
                f"The node's clock differs from this machine's clock by {skew} seconds.",
                sync_command,
            )
        ]
    votes = (vote for row in context.responses.get("waiting", ()) for vote in row["votes"].items())
    declining_members = sorted({member for member, vote in votes if vote == _CLOCK_DECLINE_CODE})
    if declining_members:
        text = (
            f"{', '.join(declining_members)} declined to vote because either their clock or this machine's"
            " clock is wrong."
        )
        return [build_warning_finding("clock", text, sync_command)]
    # The node's responses don't include declined votes for intents that were decided anyway.
    return [
        build_ok_finding(
            "clock",
            f"The current time is {format_utc_timestamp(now)}. No member has declined to vote on a waiting step because"
            " of clock skew.",
        )
    ]


def check_packages(_: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the packages a node needs are installed, and that pinned packages have the pinned version."""
    problems: list[DoctorFinding] = []
    for name, pinned in _iter_required_packages():
        installed = _get_installed_version(name)
        if installed is None and name == "libp2p":
            text = f"The node can't connect to other members without this package. {_MISSING_PACKAGE_MESSAGE}"
            problems.append(build_warning_finding("packages", text, INSTALL_NODE_COMMAND, about=name))
        elif (name, installed) == ("joserfc", None):
            # The settings check requires this package only if a login provider is configured.
            continue
        elif installed is None:
            problems.append(
                build_error_finding("packages", _MISSING_PACKAGE_MESSAGE, INSTALL_NODE_COMMAND, about=name)
            )
        elif pinned and installed != pinned:
            text = f"Version {installed} is installed, but Comity requires {pinned}."
            problems.append(build_error_finding("packages", text, INSTALL_NODE_COMMAND, about=name))
    problem = check_cedar_version(_get_installed_version("cedarpy") or "none")
    if problem is not None:
        problems.append(build_error_finding("packages", str(problem), INSTALL_NODE_COMMAND, about="cedarpy"))
    yield from problems
    if not problems:
        yield build_ok_finding(
            "packages",
            f"comity {_get_installed_version('comity')} and libp2p {_get_installed_version('libp2p')} are"
            " installed, and all pinned"
            " versions match.",
        )


def _iter_required_packages() -> Iterator[tuple[str, str]]:
    """Yield each package that a node needs, with its pinned version or an empty string if it isn't pinned."""
    for line in metadata.requires("comity") or ():
        match = _REQUIREMENT_PATTERN.fullmatch(line.strip())
        if match is not None and match[3] in (None, "node"):
            specifier = match[2].strip()
            yield match[1], specifier.removeprefix("==") if specifier.startswith("==") else ""


def _get_installed_version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def check_environment_variables(context: DoctorContext) -> list[DoctorFinding]:
    """Warn about environment variables that change how the networking library sends data."""
    yamux = {name: value for name, value in context.environment.items() if name.startswith(YAMUX_PREFIX)}
    untested = sorted(name for name, value in yamux.items() if YAMUX_TESTED_VALUES.get(name) != value)
    if untested:
        text = (
            "These environment variables change how the node sends network traffic, with untested effects:"
            f" {', '.join(untested)}"
        )
        return [build_warning_finding("environment", text, f"unset {' '.join(untested)}")]
    text = (
        "The network tuning variables are set only to tested values."
        if yamux
        else "No environment variables affect how the node sends network traffic."
    )
    return [build_ok_finding("environment", text)]


def check_project_confinement(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report the Dagster projects that this kernel can't confine, or can confine only in part."""
    if (config := context.config) is None:
        return
    version = get_landlock_version()
    for name in dict.fromkeys(config.agents_data):
        if not name.endswith(".py"):
            continue
        if not version:
            yield build_error_finding("separation", f"{NO_LANDLOCK_PROBLEM} {NO_LANDLOCK_HINT}", about=name)
        elif version < LANDLOCK_SIGNALS_VERSION:
            text = "The project's code can't read the node's files, but it can stop the node. Use Linux 6.12 or later."
            yield build_warning_finding("separation", text, about=name)


def check_service_unit(context: DoctorContext, units: Path = SYSTEM_UNITS) -> Iterator[DoctorFinding]:
    """Warn if the node's systemd unit is a symlink into the node directory."""
    for unit in find_linked_units(context.home, units):
        text = (
            f"{unit} is a symlink into the node directory, so the node's user could edit the unit to gain"
            " root access. Review the file, then replace the symlink with a copy."
        )
        copy = f"sudo install -m 0644 {quote_for_shell(unit.resolve())} {quote_for_shell(unit)}"
        yield build_warning_finding(
            "home", text, f"{copy} && sudo systemctl reenable {quote_for_shell(unit.name)}", about=unit.name
        )


def check_ports(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the node is listening on its ports or, if it is stopped, that the ports are available."""
    if context.config is None:
        yield build_skipped_finding("port", "Requires valid settings.")
        return
    listen = context.config.listen
    outbound_only_text = "The node opens no port for other nodes and makes only outbound connections."
    if context.is_up and not context.is_responding:
        yield build_skipped_finding("port", "The node is running but not responding.")
        return
    if context.is_responding:
        listens = ", ".join(context.responses["status"]["listens"]) or listen
        yield build_ok_finding(
            "port", f"The node is listening on {listens}." if listens else outbound_only_text
        )
        return
    _, _, host, _, number = (listen or "////0").split("/")
    problems = [*check_port_available("port", "`listen`", host, int(number))]
    optional = {
        "`metrics_listen`": context.config.metrics_listen,
        "`listen` under [page]": context.config.page_listen,
    }
    for key, address in optional.items():
        problems += check_port_available("port", key, *split_host_port(address)) if address else ()
    if problems:
        yield from problems
    elif number == "0":
        random_port_text = (
            "The port changes on every start, so this node must initiate connections to the other nodes."
        )
        yield build_ok_finding("port", random_port_text if listen else outbound_only_text)
    else:
        yield build_ok_finding("port", f"{listen} is available.")


def check_metrics_token(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report a metrics port that serves only health checks, and warn if the cause is an unusable token file."""
    config = context.config
    if config is not None and (problem := find_metrics_token_problem(context.home.path, config)):
        yield DoctorFinding("port", "warning" if config.metrics_token_file else "ok", problem, "metrics")


def check_port_available(
    check: str, key: str, host: str, number: int, about: str = ""
) -> Iterator[DoctorFinding]:
    """Yield a finding if the node would be unable to listen on the address in the setting named `key`."""
    problem = find_bind_problem(host, number) if number else None
    if problem is not None:
        text = (
            f"Can't listen on port {number} of {host} ({problem}). Free the port, or change {key} in"
            " node.toml."
        )
        yield build_error_finding(check, text, f"ss -ltnp 'sport = :{number}'", about)


def check_disk_space(context: DoctorContext) -> list[DoctorFinding]:
    folder = context.store_path.parent if context.store_path is not None else context.home.path
    try:
        free = shutil.disk_usage(folder).free
    except OSError as exc:
        return [
            build_error_finding("disk", f"{folder}: {exc.strerror or exc}", f"df {quote_for_shell(folder)}")
        ]
    text = f"The disk that contains the store has {free // 1_048_576} MiB free."
    if free < FREE_BYTES_MIN:
        return [
            build_error_finding(
                "disk",
                f"{text} The node will stop if it can't write to the store.",
                f"df {quote_for_shell(folder)}",
            )
        ]
    if free < FREE_BYTES_WARN:
        return [build_warning_finding("disk", text, f"df {quote_for_shell(folder)}")]
    return [build_ok_finding("disk", text)]


def check_store_file(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the store file is private, is a Comity store, and has a schema that this version supports."""
    path = context.store_path
    if path is None:
        return [build_skipped_finding("store", "Requires valid settings.")]
    if context.is_responding or context.is_up:
        return [build_ok_finding("store", "The store is in use by the running node.")]
    if not path.exists():
        return [build_ok_finding("store", "The store will be created when the node first starts.")]
    return _check_permissions(path) or [_check_store_schema(path)]


def check_node_database(context: DoctorContext) -> list[DoctorFinding]:
    """Report a stopped node's node-wide database if it is lost, damaged, or not private."""
    from comity.node.maintenance.node_database import RECOVERY_ADVICE, describe_missing_database
    from comity.node.store.state_rows import MIGRATED_FACT, READY_FACT

    if context.config is None or context.is_responding or context.is_up:
        return []
    path = context.home.resolve_node_database_path(context.config.store)
    if path.exists():
        try:
            if READY_FACT.name in _read_store_metadata(path):
                return _check_permissions(path)
        except sqlite3.Error as exc:
            problem = f"Can't read the node-wide database {path} ({exc}). {RECOVERY_ADVICE}"
            return [build_error_finding("store", problem)]

    # A node that hasn't run this version of Comity yet has no such database.
    for coalition in context.home.list_coalitions_including_damaged():
        # `check_store_file` reports a store that can't be read.
        with suppress(sqlite3.Error):
            if MIGRATED_FACT.name in _read_store_metadata(coalition.resolve_store_path(context.config.store)):
                return [build_error_finding("store", describe_missing_database(path))]
    return []


def _check_permissions(path: Path) -> list[DoctorFinding]:
    if stat.S_IMODE(path.stat().st_mode) & (stat.S_IRWXG | stat.S_IRWXO):
        return [
            build_error_finding(
                "store", f"{path} is accessible to other users.", f"chmod 600 {quote_for_shell(path)}"
            )
        ]
    return []


def _check_store_schema(path: Path) -> DoctorFinding:
    from comity.node.store.tables import SCHEMA_VERSION

    log = path.with_name(f"{path.name}-wal")
    has_pending_wal = log.exists() and log.stat().st_size > 0
    try:
        store_metadata = _read_store_metadata(path)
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
    if not store_metadata and has_pending_wal:
        return build_skipped_finding(
            "store",
            "The store was not closed cleanly. The node will recover the pending writes when it next starts.",
        )
    if not store_metadata:
        return build_error_finding(
            "store",
            f"{path} is not a Comity store.",
            f"mv {quote_for_shell(path)} {quote_for_shell(f'{path}.other')}",
        )
    schema = str(store_metadata.get("schema"))
    if schema not in map(str, range(1, SCHEMA_VERSION + 1)):
        problem = (
            f"The store uses schema {schema},"
            f" but this version of Comity supports only schemas 1 to {SCHEMA_VERSION}."
        )
        problem += " Install a newer version from Comity's source directory."
        return build_error_finding("store", problem, INSTALL_NODE_COMMAND)
    shutdown_text = (
        "was not closed cleanly and will be recovered when the node next starts"
        if has_pending_wal
        else "was closed cleanly"
    )
    upgrade_text = (
        ""
        if schema == str(SCHEMA_VERSION)
        else f" The node will upgrade it to schema {SCHEMA_VERSION} at startup."
    )
    return build_ok_finding(
        "store",
        f"The store (schema {schema}, {path.stat().st_size // 1_024} KiB) {shutdown_text}.{upgrade_text}",
    )


def _read_store_metadata(path: Path) -> dict[str, Any]:
    """Read the store's `facts` metadata table, or return an empty dict if the database isn't a Comity store.

    Raises:
        sqlite3.Error: if the file is not a database, or one of its pages is corrupt.
    """
    with closing(_connect_read_only(path)) as connection:
        tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_master")}
        (integrity,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        if integrity != "ok":
            raise sqlite3.DatabaseError("database disk image is malformed")
        return dict(connection.execute("SELECT name, value FROM facts")) if "facts" in tables else {}


def _connect_read_only(path: Path) -> sqlite3.Connection:
    """Open a read-only SQLite connection that creates no lock, write-ahead log, or index file.

    The connection also reads the write-ahead log of a store that wasn't closed cleanly. After the node is killed,
    changes may be split between the log and the database file, which are consistent only when read together.
    """
    connection = sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&vfs=unix-none", uri=True)
    # In exclusive mode, SQLite doesn't need a shared-memory index of the write-ahead log.
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    return connection


def read_latest_epoch(path: Path, coalition: bytes) -> tuple[int, bytes] | None:
    """Return the number and ID of the latest epoch in a closed store, or `None` if it has none or is unreadable."""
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
    """Check whether a stopped node's store shows that its disk was reverted while the node used a given key."""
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
    check_project_confinement,
    check_ports,
    check_metrics_token,
    check_disk_space,
    check_store_file,
    check_node_database,
)
