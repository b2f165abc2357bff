"""Adds to a permit's obligations the keys by which a table's columns are matched to a class.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from comity.attestation.evaluation.claims import PermittedGroup
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import add_class_keys_to_obligation


def add_column_keys_to_obligations(permitted: PermittedGroup) -> list[Obligation]:
    """Only an output without declared columns gets keys. The state of declared columns lacks the withheld columns."""
    classified = () if permitted.group.columns else permitted.claim.state.column_classes
    return [
        add_class_keys_to_obligation(obligation, classified, permitted.group.asset)
        for obligation in permitted.claim.obligations
    ]
