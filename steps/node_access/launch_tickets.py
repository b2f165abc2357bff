"""Chooses the credential that a run acts under, and reads a person's or agent's launch ticket.

Without a ticket (`COMITY_TICKET`), the node acts under its `automation` credential. A person or agent signs a launch
ticket with their own key, and the step only forwards the ticket to the node. A signed ticket proves who requested a
run, regardless of where the ticket is stored. Run tags and user names are never accepted as proof.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from comity.node.client import StepRequest
from comity.node.client.local_node import LocalNode
from comity.protocol.errors import ConfigError
from comity.protocol.limits import BODY_BYTES_MAX
from comity.steps.node_access.node_location import NodeLocation
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, detect_preview, require_nonempty_if_set

TICKET_VARIABLE: Final = "COMITY_TICKET"
"""Environment variable: the path to a launch ticket that authorizes the runs in this process."""
TICKET_BYTES_MAX: Final = BODY_BYTES_MAX
"""A ticket lists at most 256 asset patterns and 10,000 partitions."""


@dataclass(frozen=True, slots=True)
class TicketFacts:
    """The contents of a run's launch ticket.

    `assets` contains asset IDs. The IDs of your organization's assets don't include its domain.
    """

    run: str
    job: str
    assets: tuple[str, ...]
    partitions: tuple[str, ...]
    purpose: str


@dataclass(frozen=True, slots=True)
class Requester:
    """A person or agent who requests runs under their own credential.

    ```python
    context = SigningContext.from_directory(None)
    credential = context.load_credential("me.credential")
    holder = context.load_holder_identity(Path("op.pem"), credential)


    def sign_ticket(facts: TicketFacts) -> bytes:
        options = TicketOptions(facts.run, facts.job, facts.assets, facts.partitions, facts.purpose)
        return sign_launch_ticket(holder, options).to_bytes()


    defs = govern(defs, requester=Requester(credential.id.hex(), sign_ticket))
    ```

    `credential` is the credential's ID. `sign_ticket` is a function that returns a signed `launch_ticket` record as
    bytes. In each process, it is called once for each purpose and set of partitions in a run.
    """

    credential: str
    sign_ticket: Callable[[TicketFacts], bytes]


def resolve_requester(
    credential: str,
    requester: Requester | None,
    ticket: Path | str | None,
    node_location: NodeLocation | None,
) -> tuple[str, Requester | None]:
    """Decide whom all runs act for, and return a pair: a credential, and a `Requester` or `None`.

    A `Requester` supplies the launch tickets of a person or agent. In a preview there is no `Requester`, so every run
    has only the rights of the preview's credential.
    """
    if isinstance(node_location, LocalNode):
        # A local node recognizes only its own credential.
        return "", None
    effective_credential = detect_preview(os.environ) or credential
    if effective_credential.startswith(PREVIEW_PREFIX):
        return effective_credential, None
    return credential, requester if requester is not None else _build_ticket_file_requester(ticket)


def _build_ticket_file_requester(ticket: Path | str | None) -> Requester | None:
    if ticket is None:
        require_nonempty_if_set(os.environ, TICKET_VARIABLE, "to run without a launch ticket")
    ticket_path = str(ticket) if ticket is not None else os.environ.get(TICKET_VARIABLE, "")
    # The ticket specifies its own credential.
    return Requester(credential="", sign_ticket=_TicketFileReader(Path(ticket_path))) if ticket_path else None


@dataclass(frozen=True, slots=True)
class _TicketFileReader:
    """A `sign_ticket` callback that reads an already signed launch ticket from a file.

    Two instances compare equal if they have the same path. This matters because `govern` may be called twice on the
    same Dagster definitions.
    """

    path: Path

    def __call__(self, _: TicketFacts) -> bytes:
        try:
            with self.path.open("rb") as file:
                return file.read(TICKET_BYTES_MAX + 1)
        except OSError as exc:
            raise ConfigError(f"Cannot read the launch ticket {self.path}: {exc.strerror}") from exc


def encode_ticket(ticket: bytes) -> str:
    """Base64-encode a launch ticket for the node's API, or raise `ConfigError` if it is empty or too large."""
    if not ticket or len(ticket) > TICKET_BYTES_MAX:
        raise ConfigError(
            f"A launch ticket must be between 1 and {TICKET_BYTES_MAX} bytes, but this one is {len(ticket)}"
            " bytes."
        )
    return base64.b64encode(ticket).decode("ascii")


def select_credential_or_ticket(credential: str, ticket: str) -> tuple[str, str]:
    """Return the (credential, ticket) pair to send to the node, of which at most one is set.

    A ticket takes precedence, because it specifies its own credential. A preview never uses a ticket.
    """
    if credential.startswith(PREVIEW_PREFIX):
        return credential, ""
    return ("", ticket) if ticket else (credential, "")


def attach_authorization(
    request: StepRequest, credential: str, ticket: Path | str | None, node: NodeLocation | None
) -> StepRequest:
    """Return a step's request with the preview, launch ticket, or credential under which the step acts."""
    if credential and ticket is not None:
        raise ConfigError("A step accepts either an automation `credential` or a `ticket`, not both.")
    credential, requester = resolve_requester(credential, None, ticket, node)
    facts = TicketFacts(request.run, request.job, (), (), request.purpose)
    credential, signed = select_credential_or_ticket(
        credential, encode_ticket(requester.sign_ticket(facts)) if requester else ""
    )
    return replace(request, credential=credential, ticket=signed)
