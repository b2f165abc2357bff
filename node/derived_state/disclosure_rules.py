"""Decides which records show that data left an organization, on whose word, and how its recipient is named.

The functions are pure, so that audit reports can apply the same rules as the web UI and `comity uses`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple, TypeAlias

from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, is_fetch_permission_only
from comity.node.client.recipient_schemas import PublishedRecipient
from comity.node.derived_state.locations import get_directory, is_within
from comity.protocol.bodies.execution import Observation, PartitionGroup, ShareRelease
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE, is_site_response_asset
from comity.protocol.serialization.envelope import Header
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import unescape_asset_names

How: TypeAlias = Literal[
    "export", "copy", "answer", "use", "agent", "effect", "forward", "delivery", "key", "extract"
]
Basis: TypeAlias = Literal["observed", "stated", "declared"]
BASES: Final[tuple[Basis, ...]] = ("observed", "stated", "declared")
"""From strongest to weakest: Comity observed the disclosure, a partner stated it, or the policy declares it."""


class RecipientName(NamedTuple):
    """How views name whoever got a file. They count distinct values of `name`, so one vendor's entries count once.

    Attributes:
        kind: whether `name` is from `recipients.toml`, is a policy's `declared_recipient`, or is a directory.
        key: the key of the entry in `recipients.toml`, if `kind` is `recipient`.
    """

    kind: Literal["recipient", "declared", "destination"]
    name: str
    key: str = ""


def name_delivery_recipient(
    asset: str,
    destination: str,
    recipients: Iterable[PublishedRecipient],
    *,
    key: str = "",
    declared: str = "",
) -> RecipientName:
    """Name the recipient of a file that `comity export` sent or may have sent. The file's own name is never used.

    `key` is the recipient in the file's attempt, and `declared` is the `declared_recipient` of the file's version.
    A file without a `key`, such as one from before its recipient was published, belongs to the entry that has both its
    export and its location.
    """
    export = unescape_asset_names(asset.partition("/")[2])
    found: list[PublishedRecipient] = []
    for each in recipients:
        has_export = any(feed.export == export for feed in each.entry.files)
        is_located = has_export and is_within(destination, each.entry.to)
        if each.entry.key == key or (is_located and not key):
            found.append(each)
    if found:
        entry = min(found, key=lambda each: (each.state == "removed", -each.published_at)).entry
        return RecipientName("recipient", entry.name, entry.key)
    if declared:
        return RecipientName("declared", declared)
    return RecipientName("destination", get_directory(destination))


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
