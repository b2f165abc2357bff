"""Lists an export's deliveries by recipient, its unconfirmed uploads, and its unknown periods, for `comity uses`.

The recipients are named as in the web UI. They must never be sent to another member.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.deliveries import find_delivery, find_route
from comity.node.derived_state.disclosure_rules import get_basis
from comity.node.derived_state.locations import get_directory
from comity.node.derived_state.recipients import list_unknown_periods
from comity.node.store.rows import RecordRow
from comity.node.views.delivery_attempts import AttemptIndex, identify_attempt
from comity.node.views.version_disclosures import DisclosureReader
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.version_responses import ExportDelivery, UnconfirmedDelivery

BATCH_SIZE: Final = 25
"""The number of versions to read before yielding to other work. Each one needs its permit and its policy."""


class Upload(NamedTuple):
    """One of this organization's versions that `comity export` has delivered, or may have sent.

    Attributes:
        delivered_to: the destination, or `None` if no delivery is on record. It is empty if a restore has lost it.
    """

    row: RecordRow
    at: int
    delivered_to: str | None


def collect_deliveries(
    core: CoalitionCore, asset: str, uploads: Sequence[Upload]
) -> Generator[None, None, tuple[list[ExportDelivery], list[UnconfirmedDelivery]]]:
    """Return the deliveries by recipient, and the unconfirmed uploads, most recent first. Failures are left out."""
    attempts = AttemptIndex(core, asset)
    reader = DisclosureReader()
    deliveries: dict[str, ExportDelivery] = {}
    unconfirmed: list[UnconfirmedDelivery] = []
    for number, (row, at, delivered_to) in enumerate(sorted(uploads, key=lambda each: each.at)[::-1]):
        if number % BATCH_SIZE == 0:
            yield
        attempt = identify_attempt(core, row.id)
        destination = delivered_to
        if destination is None:
            destination = _find_possible_destination(core, row, attempts, attempt)
        if destination is None:
            continue
        declared = min(reader.read(core, row).contents.declared_recipients, default="")
        recipient = attempts.name_recipient(asset, attempt, get_directory(destination), declared).name
        if delivered_to is None:
            unconfirmed.append({"recipient": recipient, "to": destination, "at": at})
        elif recipient in deliveries:
            deliveries[recipient]["versions"] += 1
        else:
            basis = get_basis("delivery", is_own_record=True)
            version = core.record_set.get(row.id, MaterializationRecord)
            found = find_delivery(core, version) if version is not None else None
            deliveries[recipient] = {
                "recipient": recipient,
                "to": destination,
                "versions": 1,
                "last": at,
                "basis": basis,
                "key_fingerprint": found[1].key_fingerprint if found else "",
                "name_in_zip": found[1].name_in_zip if found else "",
            }
    return list(deliveries.values()), unconfirmed


def _find_possible_destination(
    core: CoalitionCore, row: RecordRow, attempts: AttemptIndex, attempt: str
) -> str | None:
    """Return where a version that has no delivery may have been sent, or `None` if it is known not to have been."""
    version = row.read_body(MaterializationRecord)
    header = row.read_header()
    if version is None or header is None or header.realm != PRODUCTION:
        return None
    route = find_route(core, version.intent)
    if route is None or attempts.get_status(core, row.id, version.intent, attempt) == "failed":
        return None
    return route.destination


def describe_unknown_periods(core: CoalitionCore, since: int, before: int) -> Iterator[str]:
    for period in list_unknown_periods(core):
        if since <= period.end and period.start < before:
            yield (
                f"Uses and deliveries between {format_utc_timestamp(period.start)} and"
                f" {format_utc_timestamp(period.end)} are unknown, because the node was restored from a backup."
            )
