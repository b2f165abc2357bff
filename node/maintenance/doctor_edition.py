"""The doctor's description of the protections that a coalition lacks because it uses an older edition."""

from __future__ import annotations

from typing import Final

from comity.node.maintenance.doctor_findings import DoctorContext, DoctorFinding, build_warning_finding
from comity.protocol.decision_inputs.editions import Edition

_GAPS: Final = {
    Edition.THIRD: ("Derived tables don't inherit column classes.",),
    Edition.FOURTH: ("The policy can't seal data or require code reviews.",),
    Edition.FIFTH: ("Copied columns don't inherit classes or masks, and digests aren't salted.",),
    Edition.SIXTH: ("The policy can't close exports.",),
    Edition.SEVENTH: (
        "A waiver of consent also removes column classes, such as `personal`.",
        "Only the writer's node refuses a copy of a masked column whose name is too long to mask.",
        "Voters accept a step's approval from an agent or an automated job, and one person in several roles.",
    ),
}
"""The protections that are missing before each edition."""
_GAPS_WITH_PARTNERS: Final = {
    Edition.SEVENTH: (
        "You can't certify a partner's operator, so a partner's classes are its own claim.",
        (
            "Voters accept a partner's own approvals, reviews, and weight for a step that reads your data. Your"
            " node withholds its vote, files, and keys from such a step. But if you gave standing consent, the step"
            " can still read an unsealed copy that the partner already has."
        ),
    ),
}


def build_edition_finding(context: DoctorContext, edition: Edition, *, has_partners: bool) -> DoctorFinding:
    """List what `edition` doesn't protect, and how to upgrade the coalition."""
    gaps = [gap for later in Edition if later > edition for gap in _GAPS.get(later, ())]
    if has_partners:
        gaps += [gap for later in Edition if later > edition for gap in _GAPS_WITH_PARTNERS.get(later, ())]
        remedy = (
            "Once every member runs this version of Comity, draft an upgrade and have the members sign it."
        )
    else:
        remedy = "Draft an upgrade, and then activate it with `comity coalition join`."
    text = (
        f"The coalition uses edition {edition} of the evaluation rules, which protects less than edition"
        f" {max(Edition)}. {' '.join(gaps)} {remedy}"
    )
    return build_warning_finding(
        "engine", text, f"comity coalition upgrade --home {context.home.quoted_path}"
    )
