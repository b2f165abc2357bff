"""Describes a waiting result for `comity release show` and the page: content, recipients, and who may see and answer.

Functions of the core.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from typing import Any

from comity.attestation.evaluation.claims import read_version
from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.releases import COPY_DECLINED, copy_answers
from comity.node.access_checks.copy_status import CopyStatus, results_in, results_of, why_no_look
from comity.node.client.result_preview_schemas import ResultDetails
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import author_of, credentials_for
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.record_limits import upgrade_hint
from comity.node.derived_state.record_lookup import target_of
from comity.node.derived_state.result_viewers import viewer_classes
from comity.node.derived_state.results import VersionRecord, has_left
from comity.node.derived_state.shares import sharing_coalitions
from comity.node.derived_state.versions import held_version, with_twins
from comity.node.messages.coded_reasons import obligation_form
from comity.node.messages.pooled import PADDED
from comity.node.store.head_names import filed_as
from comity.node.views import fact_formatting as words
from comity.node.views.pooled_query_facts import question_facts
from comity.node.views.request_changes import code_lines
from comity.node.views.request_data import DataSummary, columns_withheld, data_of, data_read, described
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.pooling.records import is_answer
from comity.protocol.serialization.name_escaping import column_as_written


def result_details(core: CoalitionCore, name: str) -> ResultDetails:
    """The result with an id, or the newest version of an asset.

    Raises:
        Refused: as `target_of` and `results_of`.
    """
    version = held_version(core, target_of(core, name))
    results, governance, body = results_of(core, version), governance_in(core), version.body
    state, intent = version.header.governance, core.holdings.get(body.intent, Intent)
    part = f", partition {words.name(body.partition)}" if body.partition else ""
    rows = f"{body.content.rows:,} rows, " if body.content.columns else ""
    written = [data_of(governance, body.asset, state, body.content.columns)] if state else []
    read = data_read(core, governance, intent) if intent else []
    unknown = "The columns are not recorded."
    content = PADDED.get(body.content.media_type, f"{rows}{body.content.size:,} bytes")
    question = question_facts(core, intent) if intent else {}
    facts = {
        **question,
        "Result": [
            f"Version {body.generation} of {words.assets([body.asset])}{part}: {content}.",
            *_newer_version_lines(core, version),
            *_unsalted_lines(core, version),
        ],
        "Recipients": [_recipient_line(core, result) for result in results],
        "Purpose": [words.name(state.purpose)] if state else [],
        "Contents": [*described(written, unknown)],
        "Withheld or masked": [*dict.fromkeys(_duty_lines(core, version, read))]
        or ["No rule required anything to be withheld or masked."],
        "Data read": [*described(read, unknown)],
        "Code": code_lines(core, intent) if intent else [],
    }
    if question:
        # The site's rules apply to the extract, and the only code is the question.
        del facts["Withheld or masked"], facts["Code"]
    if is_answer(body.asset):
        # An offered file has no version that could be described.
        known = [data for data in read if data.asset]
        facts["Data read"] = ["The table that your site offers.", *described(known, unknown)]
    return {
        "version": version.id.hex(),
        "digest": body.content.digest.hex(),
        "facts": [{"label": label, "lines": words.parts(lines)} for label, lines in facts.items()],
        "ended": why_no_look(core, version),
    }


def _newer_version_lines(core: CoalitionCore, version: VersionRecord) -> Iterator[str]:
    slot = filed_as(version.body.asset, version.header.realm), version.body.partition
    results = (
        e for head in core.store.heads(*slot, coalition=core.coalition) for e in results_in(core, head)
    )
    newest = next((result.made.body.generation for result in results if result.state == "waiting"), 0)
    if newest > version.body.generation:
        yield f"Version {newest} is newer and is also awaiting approval."


def _unsalted_lines(core: CoalitionCore, version: VersionRecord) -> Iterator[str]:
    if version.body.content.salted:
        return
    yield (
        "The digest is not salted, so any member can use it to confirm a guess about the content, even if"
        " you decline."
    )
    if core.holdings.edition < Edition.FIFTH:
        yield f"To salt the digests of new versions, upgrade the coalition {upgrade_hint(core.name)}"


def _everybody(core: CoalitionCore, version: VersionRecord) -> str:
    """The readers of a shared location. A member that joins later can read it, too."""
    members = {member for holder, _ in with_twins(core, version) for member in holder.holdings.epoch.members}
    others = words.row(sorted(members - {core.identity.member}))
    return f"other member (currently {others or 'none'})"


def _state_shown(core: CoalitionCore, result: CopyStatus) -> str:
    """A result that its recipient may fetch is only approved until the first fetch."""
    if result.state != "copied":
        return result.state
    return "copied" if has_left(core, result.made, result.to) else "approved"


def _recipient_line(core: CoalitionCore, result: CopyStatus) -> str:
    who = f"Every {_everybody(core, result.made)}" if result.to == EVERYBODY else result.to
    missing = [f"approval from the authority class {words.name(role)}" for role in result.lacks.approvals]
    missing += (f"consent from {owner}" for owner in result.lacks.owners)
    if result.state == "waiting" and not missing:
        return f"{who} cannot receive a copy yet: {'; '.join(cause.message for cause in result.causes)}."
    return {
        "waiting": f"{who} will receive a copy after {words.row(missing)}.",
        "approved": f"{who} will receive a copy, which has been approved.",
        "copied": f"{who} has been given access to the copy. A released copy cannot be recalled.",
    }.get(_state_shown(core, result), f"{who} will not receive a copy: {result.reason}.")


def _duty_lines(core: CoalitionCore, version: VersionRecord, read: Sequence[DataSummary]) -> Iterator[str]:
    """The duties of the step in all coalitions that have decided on the version."""
    records = with_twins(core, version)
    permits = [(e, output) for e, twin in records if (output := read_version(twin.body, e.holdings.get))]
    own = [term for _, permit in permits for term in permit.claim.obligations]
    withheld = columns_withheld(permits, read)
    if counted := [twin.body for _, twin in records if twin.body.returned]:
        # A permit also withholds columns that the step's table did not have.
        withheld = list(dict.fromkeys(column_as_written(name) for body in counted for name in body.withheld))
    if withheld:
        yield f"The step was required to drop {words.columns(withheld)}."
    if any(permit.group.listed and permit.group.columns for _, permit in permits):
        yield "The step was required to drop every column that is not on the export's allowlist."
    terms = [term for _, twin in records if (state := twin.header.governance) for term in state.restrictions]
    for term in terms:
        step = "The step" if term in own else "An earlier step"
        yield f"{step} was required to {obligation_form(term).message or term.code}."
    if any(term.code in ("min_count", "min_group_rows") for term in terms):
        yield (
            "Check this result and earlier copies for totals. Subtracting the values shown from a total can"
            " reveal a small count that was suppressed, and Comity does not check for this."
        )


def result_for_key(core: CoalitionCore, name: str, public: str) -> dict[str, Any]:
    """A result for the page: also its signed record, the answers for each recipient, and a key's credentials for it."""
    details = result_details(core, name)
    version, governance = held_version(core, bytes.fromhex(details["version"])), governance_in(core)
    copies = [
        {
            "to": result.to,
            "named": f"every {_everybody(core, version)}" if result.to == EVERYBODY else result.to,
            "state": _state_shown(core, result),
            "lacks": result.lacks.approvals,
            "answers": [
                {
                    "record": record.id.hex(),
                    "declines": record.body.claim == COPY_DECLINED,
                    **author_of(core, record),
                }
                for record, classes in copy_answers(
                    core.holdings, governance, version, result.to, core.clock.now()
                )
                if classes
            ],
        }
        for result in results_of(core, version)
    ]
    credentials = [
        {"credential": held.id.hex(), "member": held.member, "subject": held.body.subject, "classes": classes}
        for held in (credentials_for(core, public) if public else ())
        if (classes := viewer_classes(core, version, held))
    ]
    record = base64.b64encode(version.record.encoded()).decode()
    return {
        **details,
        "record": record,
        "copies": copies,
        "credentials": credentials,
        "is_answer": is_answer(version.body.asset),
        "is_shared": bool(sharing_coalitions(core, version.body.asset)),
    }
