"""Removes inherited classes from an export's columns if the export's settings in the policy say so.

Declaring a column `plain` (not personal data) removes all of its inherited classes. Masking a column removes the class
`personal`.

These settings must not weaken someone else's rules. A class is therefore removed only if both of the following are
true:

- Every policy that may have assigned the class has the same setting.
- Apart from the export's writer, no owner of the inputs has published rules of its own.

Spec: docs/spec/lineage.md section 6.2.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.evaluation.inherited_classes import (
    InheritedClasses,
    Label,
    get_listed_column_classes,
    may_have_assigned_class,
    propagate_column_classes,
)
from comity.attestation.evaluation.owners import SourceVersion, find_latest_owner_policies
from comity.attestation.policy.exports import ExportSettings, get_export_settings
from comity.protocol.bodies.execution import PartitionGroup
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    compute_column_key,
    compute_exemption_key,
    fold_case,
)
from comity.protocol.serialization.verified import AnyRecord


def compute_output_classes(
    context: EvaluationContext,
    group: PartitionGroup,
    sources: Sequence[SourceVersion],
    dependency_records: Mapping[bytes, AnyRecord],
) -> InheritedClasses:
    """Return the column classes that an output inherits, after applying the policies' export settings for it."""
    inherited_classes = propagate_column_classes(context, group, sources, dependency_records)
    if not context.governance.list_exports(group.asset):
        return inherited_classes
    settings = _ExportSettings(
        context,
        group,
        has_other_owner_with_rules=_has_other_owner_with_rules(context, sources, dependency_records),
    )
    return (
        settings.apply_to_declared_columns(inherited_classes)
        if group.columns
        else settings.apply_to_undeclared_columns(inherited_classes)
    )


def _has_other_owner_with_rules(
    context: EvaluationContext,
    sources: Sequence[SourceVersion],
    dependency_records: Mapping[bytes, AnyRecord],
) -> bool:
    other_owners = {owner for source in sources for owner in source.state.owners} - {context.intent.member}
    policies = (
        find_latest_owner_policies(dependency_records, context.governance.epoch) if other_owners else {}
    )
    return any(policy.body.rules for owner, policy in policies.items() if owner in other_owners)


class _ExportSettings:
    """The export settings, such as `plain` and masked columns, that all policies define for one output."""

    def __init__(
        self, context: EvaluationContext, group: PartitionGroup, *, has_other_owner_with_rules: bool
    ) -> None:
        self._governance = context.governance
        self._group = group
        self._has_other_owner_with_rules = has_other_owner_with_rules
        self._exports = [bundle.find_export(group.asset) for bundle in context.governance.policies]
        self._settings = [get_export_settings(export) for export in self._exports if export is not None]
        self._copies = [note for note in group.column_notes if note.copy_of]

    def _is_set_by_relevant_policies(
        self, label: Label, has_setting: Callable[[ExportSettings], bool]
    ) -> bool:
        """Check whether the policies agree on an export setting, such as a mask, that removes a column's class.

        `label` is a pair: the class, and the asset in which it was assigned. All of the following must be true:

        - At least one policy has the setting.
        - Every policy that may have assigned the class has the setting.
        - Apart from the export's writer, no owner of an input has published rules of its own.
        """
        if self._has_other_owner_with_rules:
            return False
        for bundle, export in zip(self._governance.policies, self._exports, strict=True):
            may_have_assigned = may_have_assigned_class(bundle, label)
            agrees = export is not None and has_setting(get_export_settings(export))
            if may_have_assigned and not agrees:
                return False
        return any(map(has_setting, self._settings))

    def _is_declared_plain(self, column: str, label: Label) -> bool:
        return self._is_set_by_relevant_policies(label, lambda settings: fold_case(column) in settings.plain)

    def _is_masked(self, column: str, label: Label, classes: set[str]) -> bool:
        if label[0] != PERSONAL:
            return False
        return self._is_set_by_relevant_policies(
            label, lambda settings: settings.is_replaced(column, classes, self._copies)
        )

    def apply_to_declared_columns(self, inherited_classes: InheritedClasses) -> InheritedClasses:
        """Remove inherited column classes as the export settings specify, for an output that declares its columns.

        A column that is marked `plain` (not personal data) loses its inherited classes before rules are evaluated. A
        masked column loses only `personal`, and only after evaluation, because a rule may select that column by class.
        """
        listed = get_listed_column_classes(self._governance, self._group.asset)
        evaluated, recorded, withheld_labels = (dict[str, tuple[Label, ...]]() for _ in range(3))
        for column in self._group.columns:
            labels = [
                label
                for label in inherited_classes.columns.get(column, ())
                if not self._is_declared_plain(column, label)
            ]
            with_listed = {
                *labels,
                *(label for label, keys in listed.items() if compute_column_key(column) in keys),
            }
            classes = {name for name, _ in with_listed}
            evaluated[column] = tuple(labels)
            recorded[column] = tuple(label for label in labels if not self._is_masked(column, label, classes))
            allowlists = (settings for settings in self._settings if not settings.export.any_column)
            if not all(
                settings.allows_classified_column(column, classes, self._copies) for settings in allowlists
            ):
                withheld_labels[column] = tuple(
                    sorted(label for label in with_listed if label[0] == PERSONAL)
                )
        return InheritedClasses(columns=evaluated, recorded=recorded, withheld_labels=withheld_labels)

    def apply_to_undeclared_columns(self, inherited_classes: InheritedClasses) -> InheritedClasses:
        """Remove inherited column classes as the export settings specify, for an output that declares no columns.

        A column can inherit the same class from several upstream assets, and the output's record may not distinguish
        between them. The column therefore loses the class only if the settings remove it for every one of those assets.
        """
        by_class = defaultdict[str, list[Label]](list)
        for label in inherited_classes.keys_by_label:
            by_class[label[0]].append(label)
        keys_by_label = {label: set(keys) for label, keys in inherited_classes.keys_by_label.items()}
        exports = (settings.export for settings in self._settings if settings.export.any_column)
        for column in {name for export in exports for name in (*export.plain, *export.replaced)}:
            for labels in by_class.values():
                if all(
                    self._is_declared_plain(column, label) or self._is_masked(column, label, set())
                    for label in labels
                ):
                    for label in labels:
                        keys_by_label[label].add(compute_exemption_key(self._group.asset, column))
        return InheritedClasses(keys_by_label=keys_by_label)
