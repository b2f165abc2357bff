"""Looks up which relation (a table or view in a warehouse) each dbt model was built into.

A record identifies an asset, but dbt writes a relation. One asset can be built into several relations, and one relation
can be built under several asset names. This is local state, because partners shouldn't learn a warehouse's layout.
Steps report it and act on it (see `steps/dbt/relation_rules.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.inherited_classes import get_column_labels, get_policy_column_classes
from comity.node.client.relation_schemas import (
    EarlierBuild,
    ExportRole,
    InputRelation,
    RelationsResponse,
    RelationWrite,
)
from comity.node.client.step_schemas import DatasetLocation, PermittedOutput
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION, PartitionName, Relation, RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.node.derived_state.automation_credentials import find_preview_credential, get_default_environment
from comity.node.derived_state.export_entries import is_explicit_export_decision, is_export_entry, is_retired
from comity.node.derived_state.exports import has_exact_entry
from comity.node.derived_state.mixed_builds import LaterBuilds
from comity.node.derived_state.record_gaps import (
    NO_KNOWN_WRITES,
    find_declared_sources,
    find_record_gaps,
    has_record_gap,
    has_unrecorded_source,
    is_known_view,
    list_view_sources,
)
from comity.node.derived_state.replaced_versions import ReplacedVersion
from comity.node.derived_state.step_responses import build_outputs_from_claims
from comity.node.derived_state.stricter_rules import find_outdated_columns
from comity.node.derived_state.versions import Version, list_latest_versions, list_records_across_coalitions
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.node.store.state_rows import DatasetRow, RelationRow, VersionRelationRow
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name

_UNCERTAIN_DEFINITION: Final = "uncertain"
"""Replaces the digest of a stored query that a build in audit mode may have changed. It matches no model's SQL."""


def find_version_relation(core: CoalitionCore, version: Version) -> Relation | None:
    """Return the relation that a partition's latest version was built into, or `None` if that is unknown."""
    body = version.body
    row = core.coalitions.node_state.find(
        VersionRelationRow, version.header.realm, body.asset, body.partition
    )
    if row is None or row.generation != body.generation:
        return None
    return msgspec.json.decode(row.relation, type=Relation)


def find_dbt_model(core: CoalitionCore, asset: str, realm: str) -> str:
    """Return dbt's unique ID for the model or snapshot that has built an asset, or `""` if there is none."""
    for row in core.coalitions.node_state.find_all(RelationRow, realm):
        if row.asset == asset:
            return msgspec.json.decode(row.build, type=RelationBuild).model
    return ""


def is_known_table(core: CoalitionCore, version: Version) -> bool:
    """Check whether dbt reported a partition's latest version as a relation that stores rows and not a query."""
    state = core.coalitions.node_state
    relation = find_version_relation(core, version)
    if relation is None or is_known_view(core, version):
        return False
    row = state.find(RelationRow, version.header.realm, relation.key)
    return row is not None and not msgspec.json.decode(row.build, type=RelationBuild).definition


class RelationIndex:
    """The relations of one environment, loaded for one request."""

    def __init__(self, core: CoalitionCore, realm: str) -> None:
        self._core = core
        self._realm = realm
        self._versions: dict[bytes, ReplacedVersion | None] = {}
        self._later_builds = LaterBuilds()
        self._hashed_tables: dict[str, list[RelationWrite]] = {}

    @cached_property
    def _builds(self) -> defaultdict[str, dict[RelationRow, RelationBuild]]:
        """The latest build into each relation, by asset ID. A preview also sees the relations that it hasn't built."""
        builds = defaultdict[str, dict[RelationRow, RelationBuild]](dict)
        state = self._core.coalitions.node_state
        realms = dict.fromkeys((get_default_environment(self._core), self._realm))
        for row in {row.key: row for realm in realms for row in state.find_all(RelationRow, realm)}.values():
            builds[row.asset][row] = msgspec.json.decode(row.build, type=RelationBuild)
        return builds

    def describe_outputs(self, names: Sequence[str]) -> RelationsResponse:
        """Return what dbt needs in order to decide whether these assets may be built into their relations."""
        core = self._core
        writes = self._list_writes()
        active = core.coalitions.list_active_cores()
        is_active_preview = (
            self._realm != PRODUCTION and find_preview_credential(core, self._realm) is not None
        )
        response = RelationsResponse(writes=writes, is_active_preview=is_active_preview)
        if not writes:
            return response
        for name in names:
            asset = resolve_asset_id(core, name)
            if any(has_exact_entry(coalition, asset) for coalition in active):
                response.with_exact_entry.append(name)
            if self._builds.get(asset) or any(
                list_effective_heads(each, asset, None, self._realm) for each in active
            ):
                response.with_record.append(name)
        return response

    def find_role(self, name: str) -> ExportRole:
        asset = resolve_asset_id(self._core, name)
        bundles = (bundle for core in self._core.coalitions.list_active_cores() for bundle in core.policies)
        entries = [entry for bundle in bundles if (entry := bundle.find_asset_rule(asset)) is not None]
        if any(map(is_retired, entries)):
            return "retired"
        if any(map(is_export_entry, entries)):
            return "export"
        return "internal" if any(map(is_explicit_export_decision, entries)) else "undecided"

    def add_project_history(self, response: RelationsResponse) -> RelationsResponse:
        """Add what dbt needs in order to check the exports in `response.roles`, and to recognize a renamed one.

        Also add the stored queries of assets in audit mode, without their protections, for predicting refusals.
        """
        audit_mode = self._core.read_audit_mode()
        for asset, builds in self._builds.items():
            for build in builds.values():
                if build.definition and audit_mode.covers(asset):
                    audited = RelationBuild(build.relation, build.model, definition=_UNCERTAIN_DEFINITION)
                    response.writes.append(RelationWrite(AssetName.from_id(asset).path, audited))
                if build.is_hook_written:
                    response.hook_written.append(build.model)
                if build.untraced_keys is not None:
                    earlier = response.untraced_keys.get(build.model, "")
                    response.untraced_keys[build.model] = earlier + build.untraced_keys
                if EXPORT_PROTECTION in build.protections and self.find_role(asset) == "export":
                    response.export_relations.setdefault(build.model, []).append(build.relation)
                    response.export_writes.append(RelationWrite(AssetName.from_id(asset).path, build))
        by_name: dict[str, set[bytes]] = {}
        for name, role in response.roles.items():
            asset = resolve_asset_id(self._core, name)
            by_name[name] = self._find_personal_keys(asset)
            if role != "export" and response.export_writes and self._builds.get(asset):
                response.with_record.append(name)
        keys = set[bytes]().union(*by_name.values())
        common = keys.intersection(*by_name.values())
        for name, own in by_name.items():
            if own != common:
                response.own_personal_keys[name] = b"".join(sorted(own - common)).hex()
        return replace(response, personal_keys=b"".join(sorted(keys)).hex())

    def _find_personal_keys(self, asset: str) -> set[bytes]:
        keys = set[bytes]()
        for core in self._core.coalitions.list_active_cores():
            if (governance := core.record_set.get_governance()) is not None:
                classes = get_policy_column_classes(governance, asset)
                keys.update(*(each for (name, _), each in classes.items() if name == PERSONAL))
        return keys

    def list_relations(self, targets: Sequence[str]) -> list[Relation]:
        """List the relations that were last built with one of `targets`, or all of them if that is empty."""
        relations = (build.relation for builds in self._builds.values() for build in builds.values())
        return [relation for relation in relations if not targets or relation.target in targets]

    def list_asset_relations(self, name: str) -> list[Relation]:
        return [build.relation for build in self._builds[resolve_asset_id(self._core, name)].values()]

    def list_hashed_tables(self, name: PartitionName) -> list[RelationWrite]:
        """List the latest builds that have a table digest, of an input and of the tables that it shows as a view."""
        asset = resolve_asset_id(self._core, name.asset)
        if asset not in self._hashed_tables:
            assets = {asset}
            for pair in list_latest_versions(self._core, asset, name.partition, self._realm)[:1]:
                assets |= list_view_sources(*pair, NO_KNOWN_WRITES) if self._has_table_digests else set()
            self._hashed_tables[asset] = [
                RelationWrite(AssetName.from_id(each).path, build)
                for each in sorted(assets)
                for build in self._builds[each].values()
                if build.table_digest
            ]
        return self._hashed_tables[asset]

    @cached_property
    def _has_table_digests(self) -> bool:
        return any(build.table_digest for builds in self._builds.values() for build in builds.values())

    def describe_retained_table(self, name: str) -> InputRelation | None:
        """Describe the version with which a table is compared before a build keeps its rows."""
        asset = resolve_asset_id(self._core, name)
        digests = {row.version: build.table_digest for row, build in self._builds[asset].items()}
        for _, version in find_last_writes(self._core, asset, self._realm, NOW):
            if digest := digests.get(version.id):
                last = self.describe_input(PartitionName(name, version.body.partition), with_permits=False)
                return last and replace(last, digest=digest)
        return self.describe_input(PartitionName(name), with_permits=False)

    def describe_input(
        self, name: PartitionName, *, with_permits: bool, with_gaps: bool = False
    ) -> InputRelation | None:
        """Describe where the latest version of an input was built, or return `None` if it has no record."""
        asset = resolve_asset_id(self._core, name.asset)
        if (latest := ReplacedVersion.find(self._core, asset, name.partition, self._realm)) is None:
            return None
        relation = find_version_relation(*latest.records[0])
        builds = self._builds[asset]
        # An earlier release may have saved one table under several keys. Its latest build describes it.
        builds = dict(sorted(builds.items(), key=lambda item: -self._get_generation(item[0])))
        current = next(
            (build for build in builds.values() if relation and build.relation.is_same(relation)), None
        )
        earlier: list[EarlierBuild] = []
        for row, build in builds.items():
            if build is current:
                continue
            version = self._find_version(row.version)
            if not version:
                continue
            digest = _get_digest(version) if row.is_measured else ""
            is_equivalent = (
                current is not None
                and _has_protections_of(build, current)
                and _is_equivalent(version, latest)
            )
            generation = _find_partition_generation(version, latest)
            earlier.append(EarlierBuild(build.relation, digest, is_equivalent, generation))
        previous = self._find_version(latest.body.previous) if with_permits and latest.body.previous else None
        described = InputRelation(
            name.asset,
            name.partition,
            latest.records[0][1].id.hex(),
            _get_digest(latest),
            relation,
            is_protected=current is not None and bool(current.protections),
            restrictions=latest.restrictions,
            previous_digest=_get_digest(previous) if previous else "",
            earlier=earlier,
            generation=latest.body.generation,
            permits=list(_iter_permits(latest)) if with_permits else [],
            gaps=[gap.kind for gap in find_record_gaps(*latest.records[0])] if with_gaps else [],
            is_valid=with_permits and current is not None and _is_equivalent(latest, latest),
            column_classes=_index_column_classes(latest) if with_permits else {},
            is_superseded=relation is not None and self._later_builds.is_superseded(*latest.records[0]),
        )
        if (sources := find_declared_sources(*latest.records[0])) is None:
            return described
        return replace(
            described,
            rows=latest.body.content.rows,
            columns=list(map(unescape_column_name, latest.body.content.columns)),
            view_definition=current.view_definition if current else "",
            view_sources=list(sources),
            has_unrecorded_source="view_source" in described.gaps
            and has_unrecorded_source(*latest.records[0]),
        )

    def _list_writes(self) -> list[RelationWrite]:
        """List the builds that have protections or a definition, except those of assets in audit mode."""
        audit_mode = self._core.read_audit_mode()
        writes: list[RelationWrite] = []
        for asset, builds in self._builds.items():
            writes.extend(
                RelationWrite(AssetName.from_id(asset).path, self._forget_outdated_definition(row, build))
                for row, build in builds.items()
                if (build.protections or build.definition) and not audit_mode.covers(asset)
            )
        return writes

    def _forget_outdated_definition(self, row: RelationRow, build: RelationBuild) -> RelationBuild:
        version = self._find_version(row.version) if build.definition else None
        if version and has_record_gap(*version.records[0], "audit_mode"):
            return replace(build, definition=_UNCERTAIN_DEFINITION)
        return build

    def _get_generation(self, row: RelationRow) -> int:
        version = self._find_version(row.version)
        return version.body.generation if version else 0

    def _find_version(self, version_id: bytes) -> ReplacedVersion | None:
        if version_id not in self._versions:
            core = self._core.coalitions.find_core_with_record(version_id, self._core)
            version = core.record_set.get(version_id, MaterializationRecord)
            self._versions[version_id] = (
                ReplacedVersion(list(list_records_across_coalitions(core, version))) if version else None
            )
        return self._versions[version_id]


def _find_partition_generation(built: ReplacedVersion, latest: ReplacedVersion) -> int:
    """Return the version of `latest`'s partition that was written along with `built`, or 0 if there was none."""
    if built.body.partition == latest.body.partition:
        return built.body.generation
    return latest.body.generation if built.body.intent == latest.body.intent else 0


def _get_digest(version: ReplacedVersion) -> str:
    return version.body.content.digest.hex() if version.is_hashed else ""


def _has_protections_of(build: RelationBuild, other: RelationBuild) -> bool:
    """Check whether a build has another's protections, except those for columns that its query didn't return."""
    return all(
        protection in build.protections
        or (
            bool(build.protections)
            and protection.kind == "withheld"
            and protection.column not in build.columns
        )
        for protection in other.protections
    )


def _is_equivalent(earlier: ReplacedVersion, latest: ReplacedVersion) -> bool:
    if earlier.objections or has_record_gap(*earlier.records[0], "audit_mode"):
        return False
    if any(find_outdated_columns(core, record.id, None) for core, record in earlier.records):
        return False
    has_restrictions = all(restriction in earlier.restrictions for restriction in latest.restrictions)
    columns = earlier.body.content.columns
    return (
        has_restrictions
        and earlier.partner_owners <= latest.partner_owners
        and earlier.data_classes <= latest.data_classes
        and _list_column_classes(earlier, columns) <= _list_column_classes(latest, columns)
    )


def _list_column_classes(version: ReplacedVersion, columns: Sequence[str]) -> set[tuple[str, str]]:
    """Return the pairs of a column and a class that a version's readers would inherit for these column names."""
    pairs = set[tuple[str, str]]()
    for core, record in version.records:
        state = record.header.governance
        if not state:
            continue
        labels_by_column = get_column_labels(
            require_governance(core), state.column_classes, columns, record.body.asset
        )
        for column, labels in labels_by_column.items():
            pairs.update((column, label[0]) for label in labels if label[0] != PLAIN)
    return pairs


def _index_column_classes(version: ReplacedVersion) -> dict[str, list[str]]:
    columns = version.body.content.columns
    classes: dict[str, list[str]] = {name: [] for name in columns}
    for name, data_class in sorted(_list_column_classes(version, columns)):
        classes[name].append(data_class)
    return {unescape_column_name(name): found for name, found in classes.items()}


def _iter_permits(version: ReplacedVersion) -> Iterator[PermittedOutput]:
    for core, record in version.records:
        intent = core.record_set.get(record.body.intent, Intent)
        if intent and (permitted := find_permitted_partition(record.body, core.record_set.get)):
            yield build_outputs_from_claims(intent.body, [permitted.claim], core.record_set.get_governance())[
                0
            ]


def find_dataset_location(
    core: CoalitionCore, realm: str, asset: str, partition: str
) -> DatasetLocation | None:
    """Return where the newest version of a partition was written, or `None` if the node doesn't know."""
    state = core.coalitions.node_state
    dataset = state.find(DatasetRow, realm, asset, partition)
    return DatasetLocation(dataset.namespace, dataset.name) if dataset is not None else None
