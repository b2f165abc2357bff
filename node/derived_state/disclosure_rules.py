"""Decides which records show that data left an organization, and on whose word.

The functions are pure, so that audit reports can apply the same rules as the web UI and `comity uses`.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, is_fetch_permission_only
from comity.protocol.bodies.execution import Observation, PartitionGroup, ShareRelease
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE, is_site_response_asset
from comity.protocol.serialization.envelope import Header
from comity.protocol.serialization.identifiers import get_member_id

How: TypeAlias = Literal[
    "export", "copy", "answer", "use", "agent", "effect", "forward", "delivery", "key", "extract"
]
Basis: TypeAlias = Literal["observed", "stated", "declared"]
BASES: Final[tuple[Basis, ...]] = ("observed", "stated", "declared")
"""From strongest to weakest: Comity observed the disclosure, a partner stated it, or the policy declares it."""


def classify_copy(
    owner: str, header: Header, body: Observation, writer: str, asset: str
) -> tuple[How, str] | None:
    """Return how and to whom an observation says that `owner`'s data was sent, or `None` if it doesn't say that.

    The observation is about `writer`'s version of `asset`, which must be `owner`'s or be derived from `owner`'s data.
    Only a version's writer can state that it was sent. Permission to download a version isn't a disclosure.
    """
    if body.claim != RELEASED_TO or header.outcome != "observed" or is_fetch_permission_only(body):
        return None
    recipient = str(body.parameters.get(MEMBER, ""))
    if header.member != writer or recipient == owner:
        return None
    if writer != owner:
        return "forward", recipient
    return "answer" if is_site_response_asset(asset) else "copy", recipient


def find_key_recipient(writer: str, release: ShareRelease) -> str:
    """Return the partner to which a record of `writer`'s node says that it sent keys, or an empty string."""
    if release.files or not (release.to and release.intent and release.permit and release.versions):
        return ""
    recipient = get_member_id(release.to)
    return recipient if recipient != writer else ""


def is_agent_extract(group: PartitionGroup) -> bool:
    """Check whether an output is an extract for an agent, as opposed to a table or an extract for pooled queries."""
    return bool(get_extract_source(group.asset)) and group.media_type != OFFER_EXTRACT_MEDIA_TYPE


def get_basis(how: How, *, is_own_record: bool, has_declared_recipient: bool = False) -> Basis:
    """Return on whose word a disclosure is listed, given whether this organization's node signed the evidence.

    Comity observes that an export is written, but not who gets it. A delivery is observed, because `comity export`
    itself writes and hashes the file. Its row names the destination, and not whoever controls that destination.
    """
    if not is_own_record:
        return "stated"
    return "declared" if how == "export" and has_declared_recipient else "observed"
