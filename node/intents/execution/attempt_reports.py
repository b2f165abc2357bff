"""Saves each attempt of `comity export`: as unconfirmed before its upload, and then as delivered or failed.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import msgspec

from comity.node.access_checks.recipient_checks import require_allowed_destination
from comity.node.client.delivery_schemas import SendCheckRequest
from comity.node.client.file_names import SEQUENCE_MAX
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import Attempt, AttemptFailureRequest, RecipientEntry
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.export_attempts import find_attempt, identify_version
from comity.node.derived_state.locations import is_within
from comity.node.derived_state.recipients import get_latest_restore, list_export_recipients
from comity.node.derived_state.sequence_numbers import list_numbered_attempts
from comity.node.derived_state.versions import (
    Version,
    find_latest_version_records,
    get_producing_run,
    is_sent_by_export,
)
from comity.node.intents.execution import pseudonym_holders
from comity.node.intents.execution.attempt_observations import record_attempt_failure, record_attempt_start
from comity.node.intents.execution.delivery_observations import require_route
from comity.node.messages.escaping import is_visible, quote_for_shell
from comity.node.store.state_rows import AttemptRow
from comity.protocol.bodies.deliveries import LOCATION_CHARS_MAX
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import unescape_column_name

FAILURES_MAX: Final = 1_000
"""The number of failed attempts that are retained for each export. A job that fails in a loop can't fill the disk."""
_NAME_CHARS_MAX: Final = 128
"""The maximum length of a run's ID, a date, or a cause code."""


def begin_attempt(core: CoalitionCore, version: Version, request: SendCheckRequest) -> Attempt:
    """Check a version's recipient and pseudonyms, and durably save that its file may be sent from now on."""
    _require_visible(_NAME_CHARS_MAX, request.run, request.date)
    state = version.header.governance
    destination = require_route(core, version).destination
    recipient = require_allowed_destination(
        core, version.body.asset, destination, state.purpose if state else ""
    )
    attempt = _describe_version(core, version, recipient.key if recipient else "")
    pseudonym_holders.require_no_other_holder(core, attempt.asset, attempt.pseudonym_keys, recipient)
    if recipient is not None:
        pseudonym_holders.require_same_keys(core, attempt, recipient)
        _require_whole_delivery(recipient, request)
        if recipient.has_sequence:
            _require_unused_sequence(core, recipient, request)
            attempt = replace(attempt, sequence=request.sequence, restore=get_latest_restore(core))
    record_attempt_start(core, version, attempt)

    # The check is repeated before the upload's commit.
    earlier = find_attempt(core, attempt.asset, attempt.version)
    if earlier is not None and earlier.status != "failed":
        return earlier
    name = recipient.name if recipient else ""
    kinds = request.types.kinds
    attempt = replace(attempt, column_kinds={each: kinds[each] for each in attempt.columns if each in kinds})
    return _save_attempt(core, replace(attempt, run=request.run, date=request.date, recipient_name=name))


def _require_whole_delivery(recipient: RecipientEntry, request: SendCheckRequest) -> None:
    """Refuse a file from `comity export --to`, which has no date, if it would lack the rest of its delivery."""
    if recipient.is_indivisible and not request.date:
        message = (
            f"The deliveries to {recipient.key} have a ZIP file, a manifest, or a sequence number, so a file can't be"
            " sent with `--to`."
        )
        hint = f"Run `comity export --recipient {quote_for_shell(recipient.key)}`."
        raise RequestRefusedError("destination_not_allowed", message, 409, hint)


def _require_unused_sequence(
    core: CoalitionCore, recipient: RecipientEntry, request: SendCheckRequest
) -> None:
    """Refuse a sequence number under which another run's file may have arrived."""
    others = (each for each in list_numbered_attempts(core)[recipient.key] if each.run != request.run)
    if not 0 < request.sequence <= SEQUENCE_MAX or any(each.sequence == request.sequence for each in others):
        message = (
            f"The sequence number {request.sequence} is invalid, or {recipient.key} may already have a file with that"
            " number."
        )
        hint = "Run the export again, and let the node choose the number."
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


def finish_attempt(core: CoalitionCore, version: Version) -> None:
    """Save that a version was delivered. A job on 0.8.0 reports a delivery without having begun an attempt."""
    attempt = _describe_version(core, version, "")
    attempt = find_attempt(core, attempt.asset, attempt.version) or attempt
    _save_attempt(core, replace(attempt, status="delivered", cause=""))


def find_version_of_run(core: CoalitionCore, asset: str, run: str) -> str:
    """Return the ID of a version that a run has recorded but not tried to send, or an empty string.

    A job that is interrupted during its commit never learns that ID, so its report of the failure lacks it.
    """
    for coalition, version in find_latest_version_records(core, asset, "", PRODUCTION):
        is_own = (
            is_sent_by_export(coalition, version.body)
            and get_producing_run(coalition, version.body).run == run
        )
        if is_own and find_attempt(coalition, asset, identify_version(coalition, version)) is None:
            return version.id.hex()
    return ""


def fail_attempt(
    core: CoalitionCore, asset: str, version: Version | None, request: AttemptFailureRequest
) -> Attempt:
    """Save a job's report of a failure. An attempt whose file may have arrived stays unconfirmed."""
    _require_visible(_NAME_CHARS_MAX, request.run, request.date, request.cause)
    _require_visible(LOCATION_CHARS_MAX, request.destination)
    if not request.run or (version is not None and version.body.asset != asset):
        raise RequestRefusedError(
            "form_invalid", "The report needs a run, and a version of its own export.", 422
        )
    version_id = identify_version(core, version) if version is not None else ""
    attempt = find_attempt(core, asset, version_id or request.run)
    if attempt is None:
        # Nothing was sent, because the file never passed its last check.
        recipient = _find_intended_recipient(core, asset, request)
        attempt = Attempt(
            asset,
            request.run,
            core.clock.now(),
            "failed",
            request.destination,
            recipient,
            request.date,
            version_id,
        )
    elif attempt.status == "delivered" or attempt.cause:
        return attempt
    elif not request.may_have_arrived:
        attempt = replace(attempt, status="failed")
    if version is not None and attempt.status == "failed":
        record_attempt_failure(
            core, version, replace(attempt, destination=require_route(core, version).destination)
        )
    attempt = _save_attempt(core, replace(attempt, cause=request.cause))
    _delete_oldest_failures(core, asset)
    return attempt


def _find_intended_recipient(core: CoalitionCore, asset: str, request: AttemptFailureRequest) -> str:
    """Return the recipient that missed its file: the one that the job named, or the only one that it could mean."""
    entries = [each.entry for each in list_export_recipients(core, asset)]
    named = [entry for entry in entries if entry.key == request.recipient]
    located = [entry for entry in entries if is_within(request.destination, entry.to)]
    candidates = named or located or entries
    return candidates[0].key if len(candidates) == 1 else ""


def _describe_version(core: CoalitionCore, version: Version, recipient: str) -> Attempt:
    body = version.body
    return Attempt(
        body.asset,
        "",
        core.clock.now(),
        "unconfirmed",
        require_route(core, version).destination,
        recipient,
        version=identify_version(core, version),
        rows=body.content.rows,
        columns=[unescape_column_name(name) for name in body.content.columns],
        declared_recipient=pseudonym_holders.find_declared_recipient(core, body.asset),
        pseudonym_keys=pseudonym_holders.list_pseudonym_keys(core, version),
    )


def _save_attempt(core: CoalitionCore, attempt: Attempt) -> Attempt:
    state = core.coalitions.node_state
    name = attempt.version or attempt.run
    earlier = state.find(AttemptRow, attempt.asset, name)
    if earlier is not None:
        number = earlier.number
    else:
        number = 1 + max((row.number for row in state.find_all(AttemptRow, attempt.asset)), default=0)
    state.save(
        AttemptRow(attempt.asset, name, attempt.at, number, attempt.status, msgspec.json.encode(attempt))
    )
    return attempt


def _delete_oldest_failures(core: CoalitionCore, asset: str) -> None:
    state = core.coalitions.node_state
    failures = [row for row in state.find_all(AttemptRow, asset) if row.status == "failed"]
    for row in sorted(failures, key=lambda row: row.number)[:-FAILURES_MAX]:
        state.delete(AttemptRow, asset, row.name)


def _require_visible(chars_max: int, *texts: str) -> None:
    if any(len(text) > chars_max or not is_visible(text) for text in texts):
        message = f"A field of the report has more than {chars_max:,} characters, or an invisible character."
        raise RequestRefusedError("form_invalid", message, 422)
