"""Tells a step which columns an obligation applies to, if the obligation selects columns by class.

The columns are identified by their *keys*, which are short hashes of their names.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from comity.attestation.evaluation.claims import PermittedGroup
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import add_class_keys_to_obligation


def add_column_keys_to_obligations(permitted: PermittedGroup) -> list[Obligation]:
    """Return a permitted output's obligations, resolving any column class in them to the columns of that class.

    The columns are added to each such obligation as *keys*, which are short hashes of their names. They come from the
    permit's list of classified columns.

    Nothing is added if the output declares its columns. For such an output, the permit's list is incomplete, because it
    omits the withheld columns.
    """
    classified = () if permitted.group.columns else permitted.claim.state.column_classes
    return [
        add_class_keys_to_obligation(obligation, classified, permitted.group.asset)
        for obligation in permitted.claim.obligations
    ]
