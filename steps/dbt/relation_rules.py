"""Decides whether a dbt model may be built into a relation, given what the node remembers about earlier builds.

A policy protects asset names, but a model's name can change while its table stays the same, and the reverse. These
rules keep either change from removing a protection. They need neither dbt nor a database.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import InputRelation, RelationsResponse, RelationWrite
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION, Protection, Relation, RelationBuild
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    fold_case,
    resolve_column_obligations,
    resolve_count_obligations,
)
from comity.steps.enforcement.export_checks import looks_like_email


def describe_build(
    relation: Relation, model: str, permitted: PermittedOutput, columns: Iterable[str], definition: str = ""
) -> RelationBuild:
    """Describe a build for the node. `columns` are those of the model's query, including the withheld ones."""
    # A pivot can turn values into column names.
    names = sorted({fold_case(name) for name in columns if not looks_like_email(name)})
    protections = list(dict.fromkeys(_iter_protections(permitted, names)))
    return RelationBuild(relation, model, protections, names if protections else [], definition)


def _iter_protections(permitted: PermittedOutput, names: list[str]) -> Iterator[Protection]:
    if permitted.export is not None:
        yield EXPORT_PROTECTION
    if permitted.has_allowlist:
        yield Protection("rule", "its allowlist")
    allowed = find_allowed_columns(names, permitted, fold_case)
    for change in resolve_column_obligations(names, permitted):
        option = f" ({change.option}: {change.value})" if change.option not in ("", "value") else ""
        text = f"{get_setting_name(change.code)} on {change.column}{option}"
        if change.code in ROW_FILTERS or change.column in allowed:
            yield Protection("rule" if change.code in ROW_FILTERS else "replaced", text, change.column)
    for group in resolve_count_obligations(names, permitted):
        yield Protection(
            "rule", f"{get_setting_name(group.code)} of {group.minimum} on {', '.join(group.columns)}"
        )
    yield from (
        Protection("withheld", f"the withholding of {name}", name) for name in names if name not in allowed
    )


def _list_lost_protections(build: RelationBuild, permitted: PermittedOutput | None) -> list[str]:
    # An export without an allowlist only blocks the build until somebody adds one, without the other rules.
    is_undecided = permitted is not None and permitted.has_allowlist and not permitted.columns
    kept = set(_iter_protections(permitted, build.columns) if permitted and not is_undecided else ())
    withheld = {protection.column for protection in kept if protection.kind == "withheld"}
    return [
        protection.description
        for protection in build.protections
        if protection not in kept and not (protection.kind == "replaced" and protection.column in withheld)
    ]


def _can_overwrite(relation: Relation, namesake: Relation) -> bool:
    """Compare two relations with the same name. In DuckDB, the file decides, however its path is spelled."""
    if relation.file or namesake.file:
        return relation.file == namesake.file
    return relation.is_possibly_same(namesake)


def remove_model_version(model: str) -> str:
    """Return a dbt model's unique ID without its version, such as `model.shop.feed` for `model.shop.feed.v2`."""
    return ".".join(model.split(".")[:3])


def describe_changed_table(asset: str) -> str:
    return (
        f"{asset} has changed since its last recorded build, so it may lack a mask or a filter. Materialize it again,"
        " with --full-refresh if it is incremental."
    )


def describe_other_relation(recorded: InputRelation, relation: Relation) -> str:
    """State that an input's latest version isn't in the relation that a step reads."""
    built = recorded.relation.describe(relation) if recorded.relation else "another relation"
    read = relation.describe(recorded.relation)
    return f"The latest version of {recorded.asset} was built into {built}, not into {read}."


class RelationRules:
    """The rules for one dbt command or adoption.

    Args:
        defined_assets: The dbt assets that the project defines now, which therefore haven't been renamed.
    """

    def __init__(self, known: RelationsResponse, defined_assets: Collection[str] = ()) -> None:
        self._targets = known.production_targets
        self._defined = set(defined_assets)
        self._with_exact_entry = set(known.with_exact_entry)
        self._with_record = set(known.with_record)
        self._production = defaultdict[str, list[Relation]](list)
        for relation in known.production_relations:
            self._production[relation.name.casefold()].append(relation)
        self._by_name = defaultdict[str, list[RelationWrite]](list)
        self._by_model = defaultdict[str, list[RelationWrite]](list)
        for write in known.writes:
            self._by_name[write.build.relation.name.casefold()].append(write)
            self._by_model[remove_model_version(write.build.model)].append(write)

    def find_destination_problem(self, relations: Iterable[Relation]) -> CodedReason | None:
        """Explain why a command must not build these relations in the current environment."""
        problems = (
            self.find_target_problem(each.target) or self.find_preview_problem(each) for each in relations
        )
        return next(filter(None, problems), None)

    def find_target_problem(self, target: str) -> CodedReason | None:
        if not self._targets or target in self._targets:
            return None
        message = (
            f"The dbt target {target!r} is not in the node's production_targets ({', '.join(self._targets)}), so its"
            f" tables can't be recorded as production data. To build production, pass `--target {self._targets[0]}`."
            " To build a preview, set COMITY_PREVIEW=NAME (under"
            " Dagster, with govern(defs, preview_writes='allow')). For development, set COMITY_LOCAL=1. If this is"
            " a production target, add it to production_targets in node.toml, and restart the node."
        )
        return CodedReason("relation_mismatch", message=message)

    def find_preview_problem(self, relation: Relation) -> CodedReason | None:
        namesakes = self._production.get(relation.name.casefold(), ())
        if not any(_can_overwrite(relation, other) for other in namesakes):
            return None
        message = (
            f"This preview would overwrite {relation.describe()}, which has a production record. Use a dbt target with"
            " its own schema or database. If this target isn't for production, list the ones that are under"
            " production_targets in node.toml, and restart the node."
        )
        return CodedReason("preview_not_apart", message=message)

    def find_unpermitted_problem(self, asset: str, model: str, relation: Relation) -> CodedReason | None:
        """Explain why a model that needs no permit still must not be built into a relation."""
        return self.find_preview_problem(relation) or self.find_lost_protection(asset, model, relation, None)

    def is_protected(self, relation: Relation) -> bool:
        builds = (write.build for write in self._by_name.get(relation.name.casefold(), ()))
        return any(build.protections and _can_overwrite(relation, build.relation) for build in builds)

    def find_write(self, relation: Relation) -> RelationWrite | None:
        """Return the latest build into exactly this relation, if it is protected or has a stored definition."""
        writes = self._by_name.get(relation.name.casefold(), ())
        return next((write for write in writes if write.build.relation.is_same(relation)), None)

    def find_lost_protection(
        self, asset: str, model: str, relation: Relation, permitted: PermittedOutput | None
    ) -> CodedReason | None:
        """Explain which protections a build would remove from a relation or model that had another asset name.

        `permitted` is `None` if no policy is enforced for the build.
        """
        if asset in self._with_exact_entry:
            return None
        for subject, write in self._iter_predecessors(asset, model, relation):
            if write.asset != asset and (lost := _list_lost_protections(write.build, permitted)):
                pattern = quote_toml_string(f"*/{AssetName('*', asset).unescaped_path}")
                message = (
                    f"{subject} was last built as the asset {write.asset}. As {asset}, it would lose"
                    f" {format_truncated_list(lost)}. A model's asset name changes with its schema and its version. Add"
                    f" a policy entry with pattern = {pattern} above any wildcard entry that matches it, copy the rules"
                    f" of {write.asset} that should still apply, and publish the policy."
                )
                return CodedReason("relation_mismatch", message=message)
        return None

    def _iter_predecessors(
        self, asset: str, model: str, relation: Relation
    ) -> Iterator[tuple[str, RelationWrite]]:
        for write in self._by_name.get(relation.name.casefold(), ()):
            if write.build.relation.is_possibly_same(relation):
                yield relation.name, write
        if asset in self._with_record:
            return
        # A table with the same name may be the same table, behind another host name.
        by_name = ((relation.name, write) for write in self._by_name.get(relation.name.casefold(), ()))
        name = remove_model_version(model)
        for subject, write in (*by_name, *((name, write) for write in self._by_model.get(name, ()))):
            # A per-tenant project can define the same model under several asset names.
            if not (write.build.model == model and write.asset in self._defined):
                yield subject, write
