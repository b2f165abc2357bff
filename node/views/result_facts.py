"""Describes an asset version that needs approval before partners get it, for `comity release show` and the web UI.

The description covers the version's content and its recipients. It also says who may preview the version, and who may
approve or decline it. The functions run on the node's worker thread.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from typing import Any

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.releases import COPY_DECLINED, iter_copy_decisions
from comity.node.access_checks.copy_status import (
    CopyStatus,
    explain_view_denial,
    iter_partition_copy_statuses,
    list_version_copy_statuses,
)
from comity.node.client.result_preview_schemas import ResultDetails
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import find_credentials_for_key, summarize_record_author
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.record_limits import format_upgrade_hint
from comity.node.derived_state.record_lookup import resolve_record_id
from comity.node.derived_state.result_viewers import list_viewer_authority_classes
from comity.node.derived_state.results import VersionRecord, is_delivered
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import get_version_record, list_records_across_coalitions
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
from comity.node.store.head_names import build_head_name
from comity.node.views import fact_formatting as words
from comity.node.views.pooled_query_facts import describe_pooled_query
from comity.node.views.request_changes import describe_code_authorship
from comity.node.views.request_data import (
    DataSummary,
    describe_data,
    list_withheld_output_columns,
    summarize_data,
    summarize_inputs,
)
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.pooling.records import is_site_response_asset
from comity.protocol.serialization.name_escaping import unescape_column_name


def get_result_details(core: CoalitionCore, name: str) -> ResultDetails:
    """Return what an approver sees about an asset version that is to be released to partners.

    `name` is a version ID, or an asset name to select the asset's latest version.

    Raises:
        `RequestRefusedError`: if `resolve_record_id` or `list_version_copy_statuses` refuses the request.
    """
    version = get_version_record(core, resolve_record_id(core, name))
    results = list_version_copy_statuses(core, version)
    governance = require_governance(core)
    body = version.body
    state = version.header.governance
    intent = core.record_set.get(body.intent, Intent)
    partition_text = f", partition {words.mark_name(body.partition)}" if body.partition else ""
    is_counted = body.content.rows or body.content.bound_by != "nothing"
    rows = f"{body.content.rows:,} rows, " if body.content.columns and is_counted else ""
    written = [summarize_data(governance, body.asset, state, body.content.columns)] if state else []
    input_data = summarize_inputs(core, governance, intent) if intent else []
    unknown = "The columns are not recorded."
    content = PADDED_CONTENT_DESCRIPTIONS.get(body.content.media_type, f"{rows}{body.content.size:,} bytes")
    question = describe_pooled_query(core, intent) if intent else {}
    facts = {
        **question,
        "Result": [
            f"Version {body.generation} of {words.format_assets([body.asset])}{partition_text}: {content}.",
            *_describe_newer_version(core, version),
            *_describe_unsalted_digest(core, version),
        ],
        "Recipients": [_describe_recipient(core, result) for result in results],
        "Purpose": [words.mark_name(state.purpose)] if state else [],
        "Contents": [*describe_data(written, unknown)],
        "Withheld or masked": [*dict.fromkeys(_describe_obligations(core, version, input_data))]
        or ["No rule required anything to be withheld or masked."],
        "Data read": [*describe_data(input_data, unknown)],
        "Code": describe_code_authorship(core, intent) if intent else [],
    }
    if question:
        # For a pooled query, the site's rules apply to the extract, and the only code is the query itself.
        del facts["Withheld or masked"], facts["Code"]
    if is_site_response_asset(body.asset):
        # An offered file has no version to describe.
        known = [data for data in input_data if data.asset]
        facts["Data read"] = ["The table that your site offers.", *describe_data(known, unknown)]
    return {
        "version": version.id.hex(),
        "digest": body.content.digest.hex(),
        "facts": [{"label": label, "lines": words.to_api_segments(lines)} for label, lines in facts.items()],
        "ended": explain_view_denial(core, version),
    }


def _describe_newer_version(core: CoalitionCore, version: VersionRecord) -> Iterator[str]:
    slot = build_head_name(version.body.asset, version.header.realm), version.body.partition
    results = (
        e
        for head in core.store.list_heads(*slot, coalition=core.coalition)
        for e in iter_partition_copy_statuses(core, head)
    )
    newest = next((result.version.body.generation for result in results if result.state == "waiting"), 0)
    if newest > version.body.generation:
        yield f"Version {newest} is newer and is also awaiting approval."


def _describe_unsalted_digest(core: CoalitionCore, version: VersionRecord) -> Iterator[str]:
    if version.body.content.salted:
        return
    yield (
        "The digest is not salted, so any member can use it to confirm a guess about the content, even if"
        " you decline."
    )
    if core.record_set.edition < Edition.FIFTH:
        yield f"To salt the digests of new versions, upgrade the coalition {format_upgrade_hint(core.name)}"


def _describe_other_members(core: CoalitionCore, version: VersionRecord) -> str:
    """Return a phrase for the members that can read a shared location, such as `other member (currently a and b)`.

    The phrase says "currently" because a member that joins later can read the location too.
    """
    members = {
        member
        for coalition_core, _ in list_records_across_coalitions(core, version)
        for member in coalition_core.record_set.epoch.members
    }
    others = words.join_items(sorted(members - {core.identity.member}))
    return f"other member (currently {others or 'none'})"


def _get_display_state(core: CoalitionCore, result: CopyStatus) -> str:
    """Return the status to display for a version that is being released to a partner.

    The node's internal status is `copied` as soon as the partner can download the version. Until the partner actually
    does so, the displayed status is `approved` instead.
    """
    if result.state != "copied":
        return result.state
    return "copied" if is_delivered(core, result.version, result.recipient) else "approved"


def _describe_recipient(core: CoalitionCore, result: CopyStatus) -> str:
    who = (
        f"Every {_describe_other_members(core, result.version)}"
        if result.recipient == EVERYBODY
        else result.recipient
    )
    missing = [
        f"approval from the authority class {words.mark_name(role)}"
        for role in result.missing_approvals.approvals
    ]
    missing += (f"consent from {owner}" for owner in result.missing_approvals.owners)
    if result.state == "waiting" and not missing:
        return f"{who} cannot receive a copy yet: {'; '.join(cause.message for cause in result.causes)}."
    return {
        "waiting": f"{who} will receive a copy after {words.join_items(missing)}.",
        "approved": f"{who} will receive a copy, which has been approved.",
        "copied": f"{who} has been given access to the copy. A released copy cannot be recalled.",
    }.get(_get_display_state(core, result), f"{who} will not receive a copy: {result.reason}.")


def _describe_obligations(
    core: CoalitionCore, version: VersionRecord, input_data: Sequence[DataSummary]
) -> Iterator[str]:
    """Yield sentences that list what was required to be dropped or transformed in a version.

    The obligations from every coalition that decided on the version are included.
    """
    records = list_records_across_coalitions(core, version)
    permits = [
        (e, output)
        for e, linked_version in records
        if (output := find_permitted_partition(linked_version.body, e.record_set.get))
    ]
    own_obligations = [term for _, permit in permits for term in permit.claim.obligations]
    withheld = list_withheld_output_columns(permits, input_data)
    if reporting_bodies := [
        linked_version.body for _, linked_version in records if linked_version.body.returned
    ]:
        # Prefer the version's own list, because a permit also withholds columns that the step's table never had.
        withheld = list(
            dict.fromkeys(unescape_column_name(name) for body in reporting_bodies for name in body.withheld)
        )
    if withheld:
        yield f"The step was required to drop {words.format_columns(withheld)}."
    if any(permit.group.listed and permit.group.columns for _, permit in permits):
        yield "The step was required to drop every column that is not on the export's allowlist."
    terms = [
        term
        for _, linked_version in records
        if (state := linked_version.header.governance)
        for term in state.restrictions
    ]
    for term in terms:
        step = "The step" if term in own_obligations else "An earlier step"
        yield f"{step} was required to {convert_obligation_to_reason(term).message or term.code}."
    if any(term.code in ("min_count", "min_group_rows") for term in terms):
        yield (
            "Check this result and earlier copies for totals. Subtracting the values shown from a total can"
            " reveal a small count that was suppressed, and Comity does not check for this."
        )


def get_result_for_web_ui(core: CoalitionCore, name: str, public_key: str) -> dict[str, Any]:
    """Return the web UI's details about an asset version that is to be released to partners.

    This extends `get_result_details` with:

    - the version's signed record,
    - the approvals and declines for each recipient, and
    - the user's credentials that allow previewing the version. `public_key` identifies the user.
    """
    details = get_result_details(core, name)
    version = get_version_record(core, bytes.fromhex(details["version"]))
    governance = require_governance(core)
    copies = [
        {
            "to": result.recipient,
            "named": f"every {_describe_other_members(core, version)}"
            if result.recipient == EVERYBODY
            else result.recipient,
            "state": _get_display_state(core, result),
            "lacks": result.missing_approvals.approvals,
            "answers": [
                {
                    "record": record.id.hex(),
                    "declines": record.body.claim == COPY_DECLINED,
                    **summarize_record_author(core, record),
                }
                for record, classes in iter_copy_decisions(
                    core.record_set, governance, version, result.recipient, core.clock.now()
                )
                if classes
            ],
        }
        for result in list_version_copy_statuses(core, version)
    ]
    credentials = [
        {
            "credential": credential.id.hex(),
            "member": credential.member,
            "subject": credential.body.subject,
            "classes": classes,
        }
        for credential in (find_credentials_for_key(core, public_key) if public_key else ())
        if (classes := list_viewer_authority_classes(core, version, credential))
    ]
    record = base64.b64encode(version.record.to_bytes()).decode()
    return {
        **details,
        "record": record,
        "copies": copies,
        "credentials": credentials,
        "is_answer": is_site_response_asset(version.body.asset),
        "is_shared": bool(list_sharing_coalitions(core, version.body.asset)),
    }
