"""The forms about shares: the operator's note and list, a writer's files, and the versions that a step fetches."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from comity.protocol.exchange.partitioning import Partitioning

NOT_SHARED: Final = "asset_not_shared"
VERSION_REPLACED: Final = "version_replaced"
WRITER_OFFLINE: Final = "writer_offline"
TRANSFER_BROKEN: Final = "transfer_broken"


@dataclass(frozen=True, slots=True)
class Share:
    """The node's note that it gives the versions of an own asset to some members of a coalition."""

    asset: str
    """The whole asset id."""
    to: list[str]
    since: int
    is_restricted: bool = False
    """Whether the recipients were chosen with `--to`, so that passing the data on needs the owner's consent."""
    partitioning: Partitioning | None = None
    """The partitioning that the step reported with the newest version; None if it is unknown."""


@dataclass(frozen=True, slots=True)
class ShareForm:
    """Add recipients to the share of an asset, or remove them."""

    asset: str
    to: list[str] = field(default_factory=list[str])
    """Empty for today's members; with `stop`, for all recipients."""
    stop: bool = False


@dataclass(frozen=True, slots=True)
class ShareRecipient:
    """A member that an asset is shared with."""

    member: str
    missing: list[str]
    """The sentences that say why it cannot fetch the newest version, or could not fetch the next one."""
    fetched: str = ""
    """The id of the version that it has fetched last; empty if it has fetched none."""
    fetched_generation: int = 0
    fetched_partition: str = ""
    fetched_at: int = 0
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about the release of Comity that the member runs."""


@dataclass(frozen=True, slots=True)
class ShareState:
    """A share, with the columns that leave and the things that are missing. Without recipients, it has ended."""

    asset: str
    coalition: str
    recipients: list[ShareRecipient]
    since: int = 0
    columns: list[str] = field(default_factory=list[str])
    """The only columns that can leave if `is_closed`; otherwise the columns of the newest version."""
    is_closed: bool = False
    generation: int = 0
    """The generation of the newest version; 0 if there is none."""
    has_file: bool = False
    """Whether the node has the file of that version."""
    bytes_kept: int = 0
    missing: list[str] = field(default_factory=list[str])
    """The sentences that say why no recipient gets a version."""
    is_restricted: bool = False
    """Whether recipients need this organization's consent to pass the data on to other members."""


@dataclass(frozen=True, slots=True)
class FilePartAnswer:
    """Whether the node has kept a part of a file. It has not if the asset is no longer shared."""

    kept: bool


@dataclass(frozen=True, slots=True)
class PartnerFile:
    """The file of a partner's version that a permit names as an input, as its record describes it."""

    version: str
    partition: str
    size: int
    """Its bytes, without those of a salt or a seal."""
    media_type: str
    salted: bool = False
    sealed: bool = False


@dataclass(frozen=True, slots=True)
class RangeForm:
    """Ask the writer for the files of some inputs of a permitted step, one after the other."""

    intent: str
    versions: list[str]
    offset: int = 0
    """The bytes of the first file that are not wanted."""
