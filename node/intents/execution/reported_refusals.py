"""Remembers for `comity why` the refusals and failures that steps report, and the copies that were held back.

They have no records, so the node keeps the newest in memory until it stops.
If a step has read restricted data and failed, the sentence says what policy had withheld.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from comity.attestation.evaluation.claims import causes_in, read_version
from comity.node.client.problems import id_in_form
from comity.node.client.step_schemas import InputRead, RefusalRequest, RefusalResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id, named_here
from comity.node.derived_state.step_responses import is_of_copy
from comity.node.messages.coded_reasons import cause_form
from comity.node.messages.reason_text import with_columns
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Cause, OutcomeKind
from comity.protocol.serialization.name_escaping import column_as_written
from comity.protocol.serialization.verified import VerifiedRecord

WORDS_MAX: Final = 2_000
"""Characters of a sentence, and of a name."""
NAMES_MAX: Final = 64
"""Assets and codes of one refusal."""
HELD_BACK_MAX: Final = 16_384
"""Partitions whose refused recipients are remembered: more than one step makes."""


def note_everywhere(core: CoalitionCore, form: RefusalRequest, since: int | None = None) -> RefusalResponse:
    """Keep a refusal for each coalition of the node, as `note` does.

    The refusal of a copy is kept only by the coalitions that have releases and versions of the asset, if there are
    any. An approval helps in no other coalition.
    """
    concerned = core.coalitions.present() if is_of_copy(form) else ()
    releasing = [coalition for coalition in concerned if _has_releases(coalition, form)]
    answers = [note(coalition, form, since) for coalition in releasing or core.coalitions]
    return RefusalResponse(
        answers[0].at, list(dict.fromkeys(words for answer in answers for words in answer.withheld))
    )


def _has_releases(core: CoalitionCore, form: RefusalRequest) -> bool:
    if not form.assets:
        return False
    if not any(bundle.policy.releases for bundle in core.policies):
        return False
    return bool(core.store.versions(core.coalition, asset_id(core, form.assets[0]), 0, 1))


def note(core: CoalitionCore, form: RefusalRequest, since: int | None = None) -> RefusalResponse:
    """Keep a refusal in memory, truncated. The oldest is dropped if there are many.

    A form with `inputs` reports a failed step. It is kept only if something was withheld from an input, and the answer
    says what. `since` marks a possible retry: an equal refusal from this time or later is not kept twice.
    """
    now = core.clock.now()
    if form.inputs:
        sentences = (_withheld_from(core, read) for read in form.inputs[:NAMES_MAX])
        withheld = [sentence for sentence in sentences if sentence]
        if withheld:
            message = f"{form.message[:WORDS_MAX].removesuffix('.')}. {'. '.join(withheld)}"
            note(core, replace(form, message=message, inputs=[]), since)
        return RefusalResponse(now, withheld)
    truncated = replace(
        form,
        run=form.run[:WORDS_MAX],
        step=form.step[:WORDS_MAX],
        assets=[asset_id(core, asset[:WORDS_MAX]) for asset in form.assets[:NAMES_MAX]],
        message=form.message[:WORDS_MAX],
        codes=[code[:WORDS_MAX] for code in form.codes[:NAMES_MAX]],
    )
    if since is not None:
        for at, kept in core.refusals:
            if at >= since and kept == truncated:
                return RefusalResponse(at)
    core.refusals.append((now, truncated))
    return RefusalResponse(now)


def _withheld_from(core: CoalitionCore, read: InputRead) -> str:
    """Name the columns and rows that a version lacks, with the rules that withheld them. Empty if it lacks nothing."""
    version = core.holdings.get(id_in_form(read.actuation, "actuation"), MaterializationRecord)
    if version is None:
        return ""
    body = version.body
    permitted = read_version(body, core.holdings.get)
    causes: tuple[Cause, ...] = ()
    columns: set[str] = set()
    if permitted is not None and permitted.claim.mode is OutcomeKind.RESTRICT:
        causes = causes_in(permitted.outcomes(core.holdings.get).values())
        columns = set(map(column_as_written, permitted.columns_withheld(core.holdings.get)))
    reasons = [with_columns(cause_form(cause, core.sentences())) for cause in causes]
    unnamed = sorted(set(read.columns) - columns)
    if unnamed:
        reasons.append(f"neither the asset definition nor a policy lists {', '.join(unnamed)}")
    if not reasons:
        return ""
    slot = named_here(core, body.asset) + (f"@{body.partition}" if body.partition else "")
    listed = ", ".join(sorted({*columns, *unnamed}))
    loss = f"is missing the columns {listed}" if listed else "may be missing rows"
    return f"{slot} {loss}: {'; '.join(reasons)}"


def note_held_back(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], recipient: str
) -> None:
    """Remember that a copy or a key was not cleared. Only stores know for whom an asset is published."""
    held_back = core.coalitions.held_back
    held_back.setdefault((version.body.asset, version.body.partition), set()).add(recipient)
    if len(held_back) > HELD_BACK_MAX:
        del held_back[next(iter(held_back))]


def forget_recipients(core: CoalitionCore, asset: str, recipients: set[str]) -> None:
    """Forget that some members were refused an asset. After the end of a share, no copy is due for them."""
    for (refused, _), members in core.coalitions.held_back.items():
        if refused == asset:
            members.difference_update(recipients)


def forget_copies(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], recipient: str
) -> None:
    """Forget why partners got no copy of an asset, once the last of them gets one."""
    waiting = core.coalitions.held_back.get((version.body.asset, version.body.partition), set())
    waiting.discard(recipient)
    if waiting:
        return
    for coalition in core.coalitions:
        left = [
            (at, form)
            for at, form in coalition.refusals
            if version.body.asset not in form.assets or not is_of_copy(form)
        ]
        coalition.refusals.clear()
        coalition.refusals.extend(left)
