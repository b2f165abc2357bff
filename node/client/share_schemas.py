"""Defines the types for `comity share`: share settings and status, file uploads, and downloads from partners."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile
from typing import Final, Literal, TypeAlias

from comity.protocol.exchange.partitioning import Partitioning

NOT_SHARED: Final = "asset_not_shared"
VERSION_REPLACED: Final = "version_replaced"
WRITER_OFFLINE: Final = "writer_offline"
TRANSFER_BROKEN: Final = "transfer_broken"
CHECK_FAILED: Final = "share_check_failed"

CheckLevel: TypeAlias = Literal["full", "basic", "none", "not_needed"]

StopStatus: TypeAlias = Literal["stopped", "resuming"]
"""The status of a partition that isn't served. A `resuming` partition is served again once it has a new version."""


@dataclass(frozen=True, slots=True)
class Share:
    """A stored setting that shares one of this organization's assets with certain members of a coalition."""

    asset: str
    """The fully qualified asset ID."""
    to: list[str]
    since: int
    is_restricted: bool = False
    """Whether the recipients were chosen with `--to`, so that passing the data on needs the owner's consent."""
    partitioning: Partitioning | None = None
    """The partitioning that the step reported with the latest version, or `None` if it is unknown."""
    stopped_partitions: dict[str, StopStatus] = field(default_factory=dict[str, StopStatus])
    """The partitions that recipients can't fetch, in the order in which they were stopped."""


@dataclass(frozen=True, slots=True)
class ShareRequest:
    """A request to add recipients to an asset's share or to remove them."""

    asset: str
    to: list[str] = field(default_factory=list[str])
    """The recipients. If empty, all current members or, with `stop`, all recipients."""
    stop: bool = False
    may_widen: bool = False
    """If false, the node refuses with `share_would_widen` instead of widening an existing share to all members."""


@dataclass(frozen=True, slots=True)
class PartitionShareRequest:
    """A request to stop or resume sharing some of an asset's partitions."""

    asset: str
    partitions: list[str]
    stop: bool


@dataclass(frozen=True, slots=True)
class RecipientChangeEntry:
    """A signed change to a member's access to a shared asset."""

    at: int
    change: str
    """`added` or `removed`. If the node found the member to be a recipient, or not to be one, without a record of the
    change, the value is `found_present` or `found_absent`, and `at` is the time at which the node noticed."""
    to: str


@dataclass(frozen=True, slots=True)
class ShareRecipient:
    """A member that an asset is shared with."""

    member: str
    missing: list[str]
    """Why the member cannot fetch the latest version, or would be unable to fetch the next one."""
    fetched: str = ""
    """The ID of the version that the member last fetched. Empty if it has not fetched any."""
    fetched_generation: int = 0
    fetched_partition: str = ""
    fetched_at: int = 0
    warnings: list[str] = field(default_factory=list[str])
    """Always empty. `comity node status` shows the version of Comity that each member runs."""
    granted: list[RecipientChangeEntry] | None = None
    """The changes to the member's access, oldest first. Null if its access predates such records."""


@dataclass(frozen=True, slots=True)
class ShareState:
    """A share, with its exported columns and unmet requirements. A share with no recipients has ended."""

    asset: str
    coalition: str
    recipients: list[ShareRecipient]
    since: int = 0
    columns: list[str] = field(default_factory=list[str])
    """If `is_closed`, the only columns that can be exported. Otherwise, the columns of the latest version."""
    is_closed: bool = False
    generation: int = 0
    """The generation of the latest version. 0 if there is none."""
    has_file: bool = False
    """Whether the node has the file for the latest version."""
    bytes_kept: int = 0
    missing: list[str] = field(default_factory=list[str])
    """Why no recipient can fetch a version."""
    is_restricted: bool = False
    """Whether recipients need this organization's consent to pass the data on to other members."""
    check: CheckLevel | None = None
    """How the node checked the latest version's file: `full` with `check_shares = "required"`, `basic` without it,
    `not_needed` if the permit restricts nothing, or `none`. Null if the node has no such file.
    """
    unchecked_partitions: list[str] = field(default_factory=list[str])
    """The partitions whose latest file lacks the check that the node's settings now call for. The key of an
    unpartitioned asset is empty.
    """
    warnings: list[str] = field(default_factory=list[str])
    can_check: bool = False
    """Whether the node has the `tables` extra, which it needs in order to check files."""
    stopped_partitions: dict[str, StopStatus] = field(default_factory=dict[str, StopStatus])
    """The partitions that recipients can't fetch. Those that are `resuming` are shared from their next version on."""
    outdated_partitions: list[str] = field(default_factory=list[str])
    """The partitions to materialize again, because they may contain a person whom a list now excludes. The key of an
    unpartitioned asset is empty.
    """
    withheld_partitions: list[str] = field(default_factory=list[str])
    """Those of `outdated_partitions` whose grace period is over, so that recipients can't fetch them."""


@dataclass(frozen=True, slots=True)
class CheckedFile:
    """What the node found in an uploaded file that complies with its permit."""

    media_type: str
    size: int
    rows: int
    columns: list[str]
    index_candidates: list[str]
    """The columns that may have been a data frame's index."""


def list_unrecorded_columns(
    columns: Sequence[str], recorded: Collection[str], index: Collection[str]
) -> list[str]:
    """Return the columns of a file that its record doesn't list, ignoring case and leading `index` columns.

    The result is empty for a record without columns.
    """
    listed = set(map(str.casefold, recorded))
    levels = set(map(str.casefold, index))
    rest = list(dropwhile(lambda name: name.casefold() in levels and name.casefold() not in listed, columns))
    return [name for name in rest or columns if listed and name.casefold() not in listed]


@dataclass(frozen=True, slots=True)
class FilePartResponse:
    """Whether the node stored the file part. It does not if the asset is no longer shared."""

    kept: bool


@dataclass(frozen=True, slots=True)
class PartnerFile:
    """The file for a partner's version that a permit lists as an input, as described by its record."""

    version: str
    partition: str
    size: int
    """The size in bytes, excluding any salt or seal."""
    media_type: str
    salted: bool = False
    sealed: bool = False


@dataclass(frozen=True, slots=True)
class FetchRangeRequest:
    """A request to the writer for the files of a permitted step's inputs, in sequence."""

    intent: str
    versions: list[str]
    offset: int = 0
    """The number of bytes to skip at the start of the first file."""


@dataclass(frozen=True, slots=True)
class ServedRun:
    """The served partitions of an asset whose latest versions were written by the same run."""

    run: str
    """The ID of the Dagster run. Empty if Dagster did not write the versions."""
    written_at: int
    partitions: list[str]


@dataclass(frozen=True, slots=True)
class ServedAsset:
    """A shared asset for which the node stores files."""

    asset: str
    runs: list[ServedRun]
    """The runs that wrote those files, oldest first."""
    stopped_partitions: list[str] = field(default_factory=list[str])
    """The partitions that are no longer shared."""
    warnings: list[str] = field(default_factory=list[str])
    """Which partitions to materialize again, because they may contain a person whom a list now excludes."""


@dataclass(frozen=True, slots=True)
class ServedAssetsRequest:
    """A run's request for the assets that the node serves."""

    run: str
