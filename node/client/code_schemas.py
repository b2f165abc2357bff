"""Defines the API requests and responses about a step's source files, authors, and code reviews."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias, TypedDict

from comity.node.client.step_schemas import SourceManifest

if TYPE_CHECKING:
    StatementState: TypeAlias = Literal["counts", "ended", "withdrawn", "does not count"]
else:
    # The API schema allows any string, so that a later version can add a state.
    StatementState = str


@dataclass(frozen=True, slots=True)
class CodeRequest:
    """The code in a checkout, or the code that an intent refers to."""

    sources: SourceManifest = field(default_factory=SourceManifest)
    """An asset name can be followed by the pattern that matched it and a number, separated by spaces."""
    intent: str = ""
    credential: str = ""
    """The credential of the person who is about to sign."""
    claim: Literal["reviewed", "authored"] = "reviewed"


class CodeStatement(TypedDict):
    """A signed statement that someone wrote or reviewed code."""

    record: str
    claim: str
    member: str
    by: str
    kind: str
    """`person`, `agent`, or `automation`. A review by automation is CI's report of a review recorded on its Git hosting
    service.
    """
    classes: list[str]
    key: str
    credential: str
    at: int
    not_after: int
    assets: str
    digests: list[str]
    revision: str
    state: StatementState
    """`counts` (valid), `ended` (expired), `withdrawn`, or `does not count` (invalid)."""
    why: str


class CodeChanges(TypedDict):
    """The files that differ between two versions of the code."""

    changed: list[str]
    added: list[str]
    removed: list[str]
    more: int
    """The number of additional changed files."""


class AssetCode(TypedDict):
    """The code of one asset, with the statements that this node holds about it."""

    asset: str
    digest: str
    """Empty if the step did not report its code."""
    authors: list[str]
    by_agent: bool
    reviewers: list[str]
    """The people whose reviews are currently valid."""
    statements: list[CodeStatement]
    earlier: CodeStatement | None
    """The most recent review of a different version of the asset's code."""
    changes: CodeChanges | None
    """The changes since `earlier`, if this node has the file lists."""
    said: str


class AssetCodeDetails(AssetCode):
    """An asset's code, as shown to someone who can sign a statement about it."""

    files: list[str] | None
    is_decided_here: bool
    is_awaited: bool
    """Whether a request is waiting for a review of this code."""
    problem: str
    """Why a statement signed with the credential would not be valid."""
    note: str
    """A notice if pending requests for the asset use different code."""
