"""The forms and answers about code: its files, its authors and its reviews."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias, TypedDict

from comity.node.client.forms import SourcesForm

if TYPE_CHECKING:
    StatementState: TypeAlias = Literal["counts", "ended", "withdrawn", "does not count"]
else:
    # The API promises any text, so that a later version can add a state.
    StatementState = str


@dataclass(frozen=True, slots=True)
class CodeForm:
    """The code of a checkout, or the code that an intent names."""

    sources: SourcesForm = field(default_factory=SourcesForm)
    """The name of an asset may be followed by the pattern that found it and a number, each after a space."""
    intent: str = ""
    credential: str = ""
    """The credential of somebody who is about to sign."""
    claim: Literal["reviewed", "authored"] = "reviewed"


class CodeStatement(TypedDict):
    """A signed statement that somebody wrote or reviewed some code."""

    record: str
    claim: str
    member: str
    by: str
    kind: str
    """`person`, `agent` or `automation`. A review by automation is the word of CI on what its forge recorded."""
    classes: list[str]
    key: str
    credential: str
    at: int
    not_after: int
    assets: str
    digests: list[str]
    revision: str
    state: StatementState
    """`counts`, `ended`, `withdrawn` or `does not count`."""
    why: str


class CodeChanges(TypedDict):
    """The paths in which newer code differs from older code."""

    changed: list[str]
    added: list[str]
    removed: list[str]
    more: int
    """The number of further paths that differ."""


class AssetCode(TypedDict):
    """The code of one asset, with the statements that this node holds about it."""

    asset: str
    digest: str
    """Empty if the step has named no code."""
    authors: list[str]
    by_agent: bool
    reviewers: list[str]
    """The persons whose review counts now."""
    statements: list[CodeStatement]
    earlier: CodeStatement | None
    """The last review of other code of the asset."""
    changes: CodeChanges | None
    """The changes since `earlier`, if this node has the lists of files."""
    said: str


class CodeLook(AssetCode):
    """The code of one asset, for somebody who may sign a statement about it."""

    files: list[str] | None
    is_decided_here: bool
    is_awaited: bool
    """Whether a request waits for a review of this code."""
    problem: str
    """The reason why a statement under the credential would not count."""
    note: str
    """Says so if requests for the asset wait with other code."""
