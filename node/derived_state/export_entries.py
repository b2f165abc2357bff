"""Checks whether a policy entry defines an export, or only makes assets `internal` by default."""

from __future__ import annotations

from typing import Final

from comity.attestation.policy.releases import is_class_within
from comity.libraries.export_detection import detect_export
from comity.node.client.export_schemas import OUTGOING
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.serialization.name_escaping import AssetName

EXCEPTION: Final = "internal/exception"
"""The data class of assets that are deliberately exempt from an export pattern."""
RETIRED: Final = "internal/retired"
"""The data class of a deleted or renamed asset."""
UNREVIEWED: Final = "internal/unreviewed"
"""The data class of an asset that has an exact entry only because a wildcard would also match an external asset."""


def is_retired(entry: AssetRule) -> bool:
    """Check whether a policy entry marks its assets as retired (deleted or renamed).

    Such an entry has an empty allowlist, which blocks the assets if they are materialized again.
    """
    export = entry.export
    return entry.data_class == RETIRED and export is not None and not (export.columns or export.any_column)


def is_export_entry(entry: AssetRule) -> bool:
    return entry.export is not None or is_class_within(entry.data_class, OUTGOING)


def has_wildcard(pattern: str) -> bool:
    """Check whether an asset pattern has a wildcard in its path. A wildcard in the member part is ignored."""
    return "*" in AssetName.from_id(pattern).path


def is_default_entry(pattern: str, data_class: str) -> bool:
    """Check whether an entry only provides a default, instead of recording a decision about one asset."""
    return has_wildcard(pattern) or data_class == UNREVIEWED


def is_internal_wildcard(entry: AssetRule) -> bool:
    """Check whether an entry makes assets `internal` by default. An unreviewed entry counts as a wildcard."""
    return (
        entry.export is None
        and is_default_entry(entry.pattern, entry.data_class)
        and is_class_within(entry.data_class, "internal")
    )


def is_explicit_export_decision(rule: AssetRule) -> bool:
    """Check whether a policy entry explicitly decides whether its assets are exports.

    This is true for every entry except a wildcard entry that makes assets internal, because such an entry is only a
    catch-all default. However, even that entry counts as explicit if its pattern looks like the name of an export.
    """
    path = AssetName.from_id(rule.pattern).path
    if rule.export is not None:
        return True
    if is_class_within(rule.data_class, OUTGOING):
        return True
    return not is_default_entry(rule.pattern, rule.data_class) or bool(detect_export(path))
