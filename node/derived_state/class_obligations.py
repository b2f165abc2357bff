"""Adds to a permit's obligations the keys that are used to match a table's columns to a class.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from comity.attestation.evaluation.claims import PermittedGroup
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import add_class_keys_to_obligation


def add_column_keys_to_obligations(permitted: PermittedGroup) -> list[Obligation]:
    """Return an output's obligations, adding the keys that match its columns to the classes that they refer to.

    Keys are added only for an output that declares no columns. For an output with declared columns, the governance
    state omits the withheld columns.
    """
    classified = () if permitted.group.columns else permitted.claim.state.column_classes
    return [
        add_class_keys_to_obligation(obligation, classified, permitted.group.asset)
        for obligation in permitted.claim.obligations
    ]
