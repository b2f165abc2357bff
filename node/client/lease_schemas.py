"""Defines the API types with which overlapping dbt steps and exports take turns. See `node/api/leases.py`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal, TypeAlias

import msgspec

from comity.node.client.stored_data_schemas import PartitionName

LeaseId: TypeAlias = Annotated[str, msgspec.Meta(min_length=16, max_length=64)]
"""A random ID that the step chooses, and that the node never discloses."""


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """A request to write and read some assets undisturbed. Repeat it to keep the lease, or its place in the queue."""

    id: LeaseId
    run: str
    step: str
    outputs: list[PartitionName]
    """What no other step may write or read. An empty partition stands for the whole asset."""
    inputs: list[PartitionName] = field(default_factory=list[PartitionName])
    """What no other step may write."""
    credential: str = ""
    """As in the step's request. Together with `ticket`, it determines the environment."""
    ticket: str = ""
    version: str = ""
    """If set, the lease is instead on the destination of this version, which `comity export` has recorded."""
    is_revocable: bool = False
    """Whether a waiting step may take the lease after a few missed renewals. The holder must be able to stop safely."""
    is_renewal: bool = False
    """Whether the lease was granted earlier. If the node no longer has it, the status is then `lost`."""
    recipient: str = ""
    """If set, the lease is instead on the deliveries to the recipient with this key."""


@dataclass(frozen=True, slots=True)
class LeaseConflict:
    """Another step that has to finish first. For a destination, a worker learns only about its own steps."""

    run: str
    step: str
    is_running: bool
    """False if that step is also waiting, and is ahead in the queue."""
    assets: list[str]
    """The requested assets that both steps need, and that at least one of them writes."""


@dataclass(frozen=True, slots=True)
class LeaseResponse:
    """The status of a lease. A step that no policy is enforced for gets `unneeded`."""

    status: Literal["held", "waiting", "unneeded", "lost"]
    conflict: LeaseConflict | None = None
    """While the step is waiting, the first of the steps that it waits for."""


@dataclass(frozen=True, slots=True)
class LeaseEndRequest:
    """A request to release a lease, or to leave the queue."""

    id: LeaseId
