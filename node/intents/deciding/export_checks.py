"""Looks at a step's outputs before it asks: warns of open exports, and stops one that seems to leave ungoverned."""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.problems import first_of
from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id, named_here
from comity.node.derived_state.exports import is_closed, kind_in, lacks_entry, review_command, sign_for
from comity.node.intents.deciding.returned_column_tracking import is_of_interest, note_returned
from comity.node.intents.drafting.drafts import is_governed


def exports_among(core: CoalitionCore, form: StepRequest) -> list[str]:
    """The whole ids of the outputs that are exports or seem to be."""
    signs = {asset_id(core, output.asset): output.sign for output in form.outputs}
    return sorted(asset for asset, sign in signs.items() if is_of_interest(core, asset, sign))


def open_exports(core: CoalitionCore, form: StepRequest) -> Iterator[str]:
    """Warn of the outputs that are `outgoing`, and for which no coalition has `keep`."""
    governing = [
        (other, held) for other in core.coalitions.present() if (held := other.holdings.governance())
    ]
    by_command: dict[str, list[str]] = {}
    for asset in sorted({asset_id(core, name) for name in {output.asset for output in form.outputs}}):
        kinds = {other: kind for other, governance in governing if (kind := kind_in(governance, asset))}
        if set(kinds.values()) == {"open"}:
            by_command.setdefault(review_command(next(iter(kinds))), []).append(named_here(core, asset))
    for command, assets in by_command.items():
        subject = (
            f"{assets[0]} is an open export" if len(assets) == 1 else f"{first_of(assets)} are open exports"
        )
        yield (
            f"{subject}, so every column is exported unless a rule matches it. To create an allowlist, run"
            f" `{command}`."
        )


def stop_unmatched(core: CoalitionCore, form: StepRequest) -> list[CodedReason]:
    """The causes for which a step must not run although no policy covers it, and a note of each for the review.

    A governed step is stopped by its permit instead. Only the organization's own coalition, or its only one, stops.
    """
    present = core.coalitions.present()
    closing = next(
        (other for other in present if is_closed(other) and (other.is_alone or len(present) == 1)), None
    )
    if closing is None:
        return []
    signs = {asset_id(core, output.asset): output.sign for output in form.outputs}
    unmatched = {
        asset: sign_for(core, asset, sign) for asset, sign in signs.items() if lacks_entry(core, asset, sign)
    }
    if not unmatched:
        return []
    if any(is_governed(other, form) for other in present):
        return []
    causes: list[CodedReason] = []
    for asset, sign in sorted(unmatched.items()):
        note_returned(core, ReturnedColumns(asset, [], sign=sign))
        message = (
            f"{named_here(core, asset)} looks like an export ({sign}), but no policy entry specifies whether"
            f" it is one. Run `{review_command(closing)}`"
        )
        causes.append(CodedReason("export_unplaced", {"asset": asset}, message=message))
    return causes
