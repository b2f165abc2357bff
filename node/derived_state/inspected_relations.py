"""Lists the dbt relations that `comity inspect` covers, and keeps the hashes of tables that hooks have written.

Such a hash is unsigned, and only an inspection accepts it. No step may rely on a record because of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.node.client import ColumnAnnotationSpec
from comity.node.client.adoption_schemas import (
    HookWrite,
    KnownRelations,
    LatestRecord,
    RememberedExport,
)
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION, RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.relations import find_version_relation
from comity.node.derived_state.replaced_versions import ReplacedVersion, describe_record
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.store.state_rows import RelationRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name

HOOK_DIGESTS_MAX: Final = 16
"""The number of a table's recent hashes from which a hook's write may start, because jobs can overlap."""


def save_hook_writes(
    core: CoalitionCore, writes: Sequence[HookWrite], realm: str, is_in_scope: Callable[[str], bool]
) -> None:
    """Mark the written tables, and keep the new hash of each unprotected one that only hooks had changed."""
    state = core.coalitions.node_state
    for write in writes:
        row = state.find(RelationRow, realm, write.relation.key)
        if row is None or not is_in_scope(AssetName.from_id(row.asset).path):
            continue
        build = replace(msgspec.json.decode(row.build, type=RelationBuild), is_hook_written=True)
        recorded = _get_digest(row, _find_version(core, row))
        if recorded and not build.protections and write.before in (recorded, *build.hook_digests):
            build = replace(build, hook_digests=[*build.hook_digests, write.after][-HOOK_DIGESTS_MAX:])
        state.save(msgspec.structs.replace(row, build=msgspec.json.encode(build)))


def is_hook_digest(core: CoalitionCore, version: Version, digest: str) -> bool:
    """Check whether `digest` is what dbt's hooks have made of the table of a partition's latest version."""
    relation = find_version_relation(core, version)
    row = (
        core.coalitions.node_state.find(RelationRow, version.header.realm, relation.key) if relation else None
    )
    return row is not None and digest in msgspec.json.decode(row.build, type=RelationBuild).hook_digests


def collect_known_relations(
    core: CoalitionCore, realm: str, is_in_scope: Callable[[str], bool]
) -> Iterator[KnownRelations | None]:
    """Yield `None` after each record that is loaded, so that votes aren't delayed, and then the response."""
    response = KnownRelations()
    for row in list(core.coalitions.node_state.find_all(RelationRow, realm)):
        build = msgspec.json.decode(row.build, type=RelationBuild)
        asset = AssetName.from_id(row.asset).path
        response.relations.append(build.relation)
        if EXPORT_PROTECTION in build.protections and is_in_scope(asset):
            response.exports.append(_describe_export(core, row, build))
            yield None
        elif build.hook_digests and is_in_scope(asset):
            recorded = _get_digest(row, _find_version(core, row))
            response.hook_writes.append(HookWrite(build.relation, recorded, build.hook_digests[-1]))
            yield None
    yield response


def _describe_export(core: CoalitionCore, row: RelationRow, build: RelationBuild) -> RememberedExport:
    export = RememberedExport(AssetName.from_id(row.asset).path, build.model, build.relation, LatestRecord())
    if (version := _find_version(core, row)) is None:
        return export
    latest = ReplacedVersion.find(core, row.asset, version.body.partition, row.realm)
    return replace(
        export,
        record=replace(describe_record(version), digest=_get_digest(row, version)),
        partition=version.body.partition,
        is_latest=bool(row.is_measured and latest and latest.body.generation == version.body.generation),
        masked_columns=[each.column for each in build.protections if each.kind == "replaced"],
        column_notes=list(_iter_column_notes(version)),
    )


def _iter_column_notes(version: ReplacedVersion) -> Iterator[ColumnAnnotationSpec]:
    for core, record in version.records:
        permitted = find_permitted_partition(record.body, core.record_set.get)
        for note in permitted.group.column_notes if permitted else ():
            sources = [unescape_column_name(name) for name in (*note.sources, *note.copy_of)]
            yield ColumnAnnotationSpec(unescape_column_name(note.name), list(note.classes), sources)


def _find_version(core: CoalitionCore, row: RelationRow) -> ReplacedVersion | None:
    core = core.coalitions.find_core_with_record(row.version, core)
    version = core.record_set.get(row.version, MaterializationRecord)
    return ReplacedVersion(list(list_records_across_coalitions(core, version))) if version else None


def _get_digest(row: RelationRow, version: ReplacedVersion | None) -> str:
    return version.body.content.digest.hex() if row.is_measured and version and version.is_hashed else ""
