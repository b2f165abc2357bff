"""Finds the columns of an existing version that a newer line of `policy.toml` masks, pseudonymizes or generalizes.

Such a line takes from its column the class for which rules drop it. So no class guards the real values in an earlier
version, and the node lets no step read that version.
"""

from __future__ import annotations

import re
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.stricter_policies import find_added_restrictions
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

_REPLACEMENT_RULE_PATTERN: Final = re.compile(r":\d+ (?:masks|pseudonymizes|generalizes) ")
"""In the sentence of a rule from `node/coalition/entry_settings.py`. A policy has no other mark of its lines."""


def find_newly_masked_columns(
    record_set: RecordSet, governance: Governance, version: VerifiedRecord[MaterializationRecord]
) -> tuple[str, ...]:
    """The columns of a version that lack a replacement of today's rules, if a policy of its asset has such lines."""
    policies = (bundle.policy for bundle in governance.policies if bundle.find_asset_rule(version.body.asset))
    if not any(
        _REPLACEMENT_RULE_PATTERN.search(sentence)
        for policy in policies
        for sentence in policy.sentences.values()
    ):
        return ()
    permit, intent = record_set.get(version.body.permit, Permit), record_set.get(version.body.intent, Intent)
    # No step reads a version whose lineage is incomplete.
    if permit is None or intent is None:
        return ()
    if permit.body.epoch not in record_set.epochs:
        return ()
    unapplied = find_added_restrictions(record_set, governance, version, intent, permit).obligations
    names = {
        obligation.parameters.get("column") for obligation in unapplied if obligation.code in REPLACEMENTS
    }
    return tuple(
        name for name in version.body.content.columns if unescape_column_name(name).casefold() in names
    )
