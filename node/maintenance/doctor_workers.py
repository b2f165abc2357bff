"""The doctor's checks of workers: their port, certificate and tokens, and whether Dagster can read the node's keys."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from comity.node.client.expiry_schemas import NOTICE_S
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    not_tried,
    ok,
    warning,
    wrong,
)
from comity.node.maintenance.doctor_machine import port_problem
from comity.node.node_dir.address import host_and_port
from comity.node.node_dir.worker_certificates import hosts_in, names_of, server_certificate
from comity.node.node_dir.worker_tokens import list_tokens
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_values import date_of

SHOWN_MAX: Final = 3
PROCESSES: Final = Path("/proc")
DAGSTER: Final = b"dagster"


def workers(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Check the port for workers, its certificate, and the files of their tokens."""
    config = examined.config
    if config is None:
        yield not_tried("workers", "Requires valid settings.")
        return
    if not config.workers_listen:
        yield ok("workers", "The worker port is disabled, because `listen` is not set under [workers].")
        return
    problems = [*_port(examined), *_certificate(examined), *_tokens(examined)]
    yield from problems
    if not problems:
        yield ok(
            "workers",
            f"Workers connect to the node at {names_of(config)[0]} over TLS (listen address:"
            f" {config.workers_listen}).",
        )


def _port(examined: DoctorContext) -> Iterator[DoctorFinding]:
    if examined.runs or examined.is_up or examined.config is None:
        # A node that runs has the port: it does not start without it.
        return
    host, number = host_and_port(examined.config.workers_listen)
    yield from port_problem("workers", "`listen` under [workers]", host, number, about="port")


def _certificate(examined: DoctorContext) -> Iterator[DoctorFinding]:
    config, home = examined.config, examined.home
    if config is None or not (config.workers_certificate_file or home.worker_server.exists()):
        # The node makes its own when it starts.
        return
    try:
        certificate = server_certificate(home, config)
    except ConfigError as exc:
        yield wrong("workers", exc, f"comity config check --home {home.word}", about="certificate")
        return
    ends = int(certificate.not_valid_after_utc.timestamp())
    if ends - examined.clock.now() < NOTICE_S:
        text = f"The certificate expires on {date_of(ends)}. " + (
            f"Replace {config.workers_certificate_file}. The node will reload it within an hour."
            if config.workers_certificate_file
            else "The node renews it automatically while running."
        )
        yield warning("workers", text, about="certificate")
    missing = sorted(set(config.workers_names) - hosts_in(certificate))
    if missing and (config.workers_certificate_file or examined.runs):
        text = (
            f"The certificate is not valid for {', '.join(missing)}, so workers that connect using that name"
            " will reject it."
        )
        command = examined.start
        if config.workers_certificate_file:
            text += f" Replace {config.workers_certificate_file}. The node will reload it within an hour."
            command = f"comity config check --home {home.word}"
        yield wrong("workers", text, command, about="certificate")


def _tokens(examined: DoctorContext) -> Iterator[DoctorFinding]:
    try:
        list_tokens(examined.home)
    except ConfigError as exc:
        yield wrong("workers", exc, about="tokens")


def separation(examined: DoctorContext) -> list[DoctorFinding]:
    """Look for processes of Dagster that run as the owner of the keys, or as root, and so can read the keys.

    This sees the processes of this machine at this moment, by the word `dagster` in their command line.
    """
    if not (PROCESSES / "self").exists():
        return [not_tried("separation", "Requires /proc, which is available only on Linux.")]
    owner = examined.home.path.stat().st_uid
    pids = sorted(_dagster_pids({owner, 0}))
    if not pids:
        return [
            ok(
                "separation",
                "None of the Dagster processes visible on this machine can read the node's keys.",
            )
        ]
    shown = ", ".join(map(str, pids[:SHOWN_MAX]))
    text = (
        f"Dagster (PID {shown}) is running as a user that can read the node's keys, so your asset code can"
        " read them too. Run Dagster as a separate user with its own worker token (see"
        " docs/operate.md#run-dagster-as-a-separate-user)."
    )
    return [warning("separation", text, "comity worker issue NAME --asset PATTERN")]


def _dagster_pids(users: set[int]) -> Iterator[int]:
    for folder in PROCESSES.glob("[0-9]*"):
        try:
            words = (folder / "cmdline").read_bytes().split(b"\0")
            owner = folder.stat().st_uid
        except OSError:
            # It has ended meanwhile, or is hidden.
            continue
        # The program, its module or its script: a path further on may name a folder of that name.
        named = any(DAGSTER in os.path.basename(word) for word in words[:4])  # noqa: PTH119  these are bytes
        if owner in users and named:
            yield int(folder.name)


CHECKS: Final = (workers, separation)
