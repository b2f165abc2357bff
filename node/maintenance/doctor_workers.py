"""The doctor's checks of workers: port, certificate, tokens, trusted workloads, and Dagster's access to node keys."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from comity.node.client.expiry_schemas import EXPIRY_WARNING_S
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.doctor_machine import check_port_available
from comity.node.maintenance.trusted_workloads import WorkloadCredentials
from comity.node.node_dir.address import split_host_port
from comity.node.node_dir.expiry_dismissals import read_expiry_dismissals
from comity.node.node_dir.worker_certificates import (
    get_certificate_hosts,
    list_server_hostnames,
    load_server_certificate,
)
from comity.node.node_dir.worker_tokens import WorkerToken, WorkloadTrust, list_tokens
from comity.node.signing.context import SigningContext, make_passphrase_reader
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.toml_values import format_utc_timestamp

PIDS_SHOWN_MAX: Final = 3
PROC_DIRECTORY: Final = Path("/proc")
DAGSTER: Final = b"dagster"


def check_workers(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check the port that workers connect to, its TLS certificate, the token files, and trusted workloads."""
    config = context.config
    if config is None:
        yield build_skipped_finding("workers", "Requires valid settings.")
        return
    if not config.workers_listen:
        yield build_ok_finding(
            "workers", "The worker port is disabled, because `listen` is not set under [workers]."
        )
        return
    problems = [
        *_check_worker_port(context),
        *_check_worker_certificate(context),
        *_check_worker_tokens(context),
    ]
    yield from problems
    if not problems:
        names = ", ".join(worker.name for worker in list_tokens(context.home) if worker.trust)
        yield build_ok_finding(
            "workers",
            f"Workers connect to the node at {list_server_hostnames(config)[0]} over TLS (listen address:"
            f" {config.workers_listen})."
            + (f" These trusted workloads were checked: {names}." if names else ""),
        )


def _check_worker_port(context: DoctorContext) -> Iterator[DoctorFinding]:
    if context.is_responding or context.is_up or context.config is None:
        # A running node must have the port, because it can't start without it.
        return
    host, number = split_host_port(context.config.workers_listen)
    yield from check_port_available("workers", "`listen` under [workers]", host, number, about="port")


def _check_worker_certificate(context: DoctorContext) -> Iterator[DoctorFinding]:
    config = context.config
    home = context.home
    if config is None or not (config.workers_certificate_file or home.worker_server.exists()):
        # The node generates its own certificate at startup.
        return
    try:
        certificate = load_server_certificate(home, config)
    except ConfigError as exc:
        yield build_error_finding(
            "workers", exc, f"comity config check --home {home.quoted_path}", about="certificate"
        )
        return
    expires_at = int(certificate.not_valid_after_utc.timestamp())
    if expires_at - context.clock.now() < EXPIRY_WARNING_S:
        text = f"The certificate expires on {format_utc_timestamp(expires_at)}. " + (
            f"Replace {config.workers_certificate_file}. The node will reload it within an hour."
            if config.workers_certificate_file
            else "The node renews it automatically while running."
        )
        yield build_warning_finding("workers", text, about="certificate")
    missing = sorted(set(config.workers_names) - get_certificate_hosts(certificate))
    if missing and (config.workers_certificate_file or context.is_responding):
        text = (
            f"The certificate is not valid for {', '.join(missing)}, so workers that connect using that name"
            " will reject it."
        )
        command = context.start_command
        if config.workers_certificate_file:
            text += f" Replace {config.workers_certificate_file}. The node will reload it within an hour."
            command = f"comity config check --home {home.quoted_path}"
        yield build_error_finding("workers", text, command, about="certificate")


def _check_worker_tokens(context: DoctorContext) -> Iterator[DoctorFinding]:
    try:
        workers = list_tokens(context.home)
    except ConfigError as exc:
        yield build_error_finding("workers", exc, about="tokens")
        return
    credentials = _load_workload_credentials(context)
    for worker in workers:
        if worker.trust is not None:
            yield from _check_workload(context, worker, worker.trust, credentials)
    if credentials is None:
        return
    for name in sorted(credentials.records.keys() - {worker.name for worker in workers if worker.trust}):
        status = credentials.get_status(name)
        if status.state == "active" and status.credential not in read_expiry_dismissals(context.home):
            text = (
                f"The workload {name} has a credential but is not trusted, as happens after a restore. If you no"
                f" longer need it, run `comity worker revoke {name}`. Otherwise, trust it again with all of its"
                " options, including any --issuer, --launcher, and --image."
            )
            command = (
                f"comity worker trust {name} --subject SUBJECT --class CLASS --asset PATTERN"
                f" --environment {status.realms[0]} --home {context.home.quoted_path}"
            )
            yield build_warning_finding("workers", text, command, about=name)


def _load_workload_credentials(context: DoctorContext) -> WorkloadCredentials | None:
    if context.file is None or not context.file.epochs:
        return None
    try:
        return WorkloadCredentials(SigningContext(context.home, make_passphrase_reader(None)), context.file)
    except ComityError:
        # Other checks report an unreadable card or store.
        return None


def _check_workload(
    context: DoctorContext, worker: WorkerToken, trust: WorkloadTrust, credentials: WorkloadCredentials | None
) -> Iterator[DoctorFinding]:
    # Imported here because the doctor also runs without the `node` extra.
    from comity.node.maintenance.workload_checks import list_platform_problems

    for problem in list_platform_problems(trust):
        yield build_error_finding("workers", problem, about=worker.name)
    command = f"comity worker trust {worker.name} --home {context.home.quoted_path}"
    if trust.is_pending:
        text = f"An update of the workload {worker.name} was interrupted, so the node rejects its tokens."
        yield build_error_finding("workers", text, command, about=worker.name)
    elif (
        credentials is not None
        # The node's health status reports an expired credential.
        and credentials.get_status(worker.name).state != "expired"
        and (problem := credentials.find_problem(worker, trust))
    ):
        yield build_warning_finding("workers", problem, command, about=worker.name)


def check_user_separation(context: DoctorContext) -> list[DoctorFinding]:
    """Warn about Dagster processes that can read the node's keys because they run as the keys' owner or as root.

    Only processes that are currently running on this machine with `dagster` in their command line are found.
    """
    if not (PROC_DIRECTORY / "self").exists():
        return [build_skipped_finding("separation", "Requires /proc, which is available only on Linux.")]
    owner = context.home.path.stat().st_uid
    pids = sorted(_iter_dagster_pids({owner, 0}))
    if not pids:
        return [
            build_ok_finding(
                "separation",
                "None of the Dagster processes visible on this machine can read the node's keys.",
            )
        ]
    pid_list = ", ".join(map(str, pids[:PIDS_SHOWN_MAX]))
    text = (
        f"Dagster (PID {pid_list}) is running as a user that can read the node's keys, so your asset code can"
        " read them too. Run Dagster as a separate user with its own worker token (see"
        " docs/operate.md#run-dagster-as-a-separate-user)."
    )
    return [build_warning_finding("separation", text, "comity worker issue NAME --asset PATTERN")]


def _iter_dagster_pids(users: set[int]) -> Iterator[int]:
    for folder in PROC_DIRECTORY.glob("[0-9]*"):
        try:
            args = (folder / "cmdline").read_bytes().split(b"\0")
            owner = folder.stat().st_uid
        except OSError:
            # The process has exited in the meantime, or is hidden from this user.
            continue
        # Match only the executable, module, or script. A later argument could be the path of a directory called
        # `dagster`.
        is_dagster = any(DAGSTER in os.path.basename(arg) for arg in args[:4])  # noqa: PTH119  the arguments are bytes
        if owner in users and is_dagster:
            yield int(folder.name)


CHECKS: Final = (check_workers, check_user_separation)
