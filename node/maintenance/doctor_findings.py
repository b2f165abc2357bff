"""Defines the findings of `comity node doctor` and the state that its checks share.

The order of the checks is defined in `node/maintenance/doctor.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from comity.attestation.authority.epochs import EpochState
from comity.node.clock import Clock
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import PublicKey

Verdict: TypeAlias = Literal["ok", "warning", "wrong", "not tried"]
CHECKS: Final = (
    "home",
    "settings",
    "keys",
    "organization_key",
    "tokens",
    "card",
    "coalition",
    "membership",
    "certificate",
    "engine",
    "policies",
    "observation",
    "clock",
    "packages",
    "environment",
    "port",
    "workers",
    "export_writers",
    "separation",
    "page",
    "login",
    "disk",
    "store",
    "restore",
    "node",
    "epoch",
    "peer",
    "quorum",
    "log",
    "credentials",
    "owner_policy",
    "ends",
    "published",
    "exports",
    "shares",
    "lists",
    "feeds",
    "uploads",
    "erasures",
    "recipient_keys",
    "inspection",
    "stored_data",
)
"""The stable names of the checks, in the order in which their findings are shown."""


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """The result of one doctor check.

    Attributes:
        check: The name of the check, from `CHECKS`.
        about: The subject of the finding, such as a member, if the check has several findings. Otherwise empty.
        command: A command that helps if the verdict is not `ok`, or an empty string if there is none.
    """

    check: str
    verdict: Verdict
    sentence: str
    about: str = ""
    command: str = ""


@dataclass(slots=True)
class DoctorContext:
    """What earlier doctor checks have learned about a node directory, for use by later checks.

    Attributes:
        is_home_readable: Whether the node directory exists and the current user can read it.
        config: The settings, or `None` if they are invalid.
        file: The coalition file, or `None` if it is invalid.
        epoch: The latest epoch in the coalition file.
        keys: The node directory's public keys, by file name.
        responses: The running node's API responses, by route. Empty if no node responds.
        status_request_times: The local times just before and after the node reported its own time.
        is_up: Whether the node is running. A running node may not respond if it is starting or busy.
    """

    home: NodeDirectory
    clock: Clock
    environment: Mapping[str, str]
    is_home_readable: bool = False
    config: Config | None = None
    file: CoalitionFile | None = None
    epoch: EpochState | None = None
    keys: dict[str, PublicKey] = field(default_factory=dict[str, PublicKey])
    responses: dict[str, Any] = field(default_factory=dict[str, Any])
    status_request_times: tuple[int, int] | None = None
    is_up: bool = False

    @property
    def store_path(self) -> Path | None:
        return self.home.resolve_store_path(self.config.store) if self.config is not None else None

    @property
    def is_responding(self) -> bool:
        """Whether the node responded to a status request."""
        return "status" in self.responses

    @property
    def start_command(self) -> str:
        """The command that starts the node, preceded by an instruction to stop it if it is running."""
        start = f"comity node start --home {self.home.quoted_path}"
        return f"stop the node, then run: {start}" if self.is_responding or self.is_up else start

    @property
    def join_command(self) -> str:
        return f"comity coalition join FILE --home {self.home.quoted_path}"

    @property
    def renew_command(self) -> str:
        """The command that gives the node a new key and certificate."""
        key_option = "" if self.home.devices.exists() else " --organization-key FILE"
        return f"comity key renew --home {self.home.quoted_path}{key_option}"


Check: TypeAlias = Callable[[DoctorContext], Iterable[DoctorFinding]]


def build_ok_finding(check: str, message: str, about: str = "") -> DoctorFinding:
    return DoctorFinding(check, "ok", message, about)


def build_warning_finding(check: str, message: str, command: str = "", about: str = "") -> DoctorFinding:
    return DoctorFinding(check, "warning", message, about, command)


def build_error_finding(
    check: str, problem: str | Exception, command: str = "", about: str = ""
) -> DoctorFinding:
    return DoctorFinding(check, "wrong", str(problem), about, command)


def build_skipped_finding(check: str, reason: str) -> DoctorFinding:
    return DoctorFinding(check, "not tried", reason)
