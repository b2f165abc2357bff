"""Saves the relation of each new version of a dbt model, which `node/derived_state/relations.py` reads.

The protected relations are also copied to a file, for `steps/dbt/offline_relations.py`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import msgspec

from comity.node.client.relation_schemas import RELATIONS_HEADER, RelationWrite
from comity.node.client.stored_data_schemas import RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.outage_files import invalidate_on_error
from comity.node.node_dir.private_files import append_to_file, write_file
from comity.node.store.state_rows import RelationRow, VersionRelationRow
from comity.protocol.serialization.name_escaping import AssetName


def remember_build(core: CoalitionCore, home: NodeDirectory, version_id: bytes, build: RelationBuild) -> None:
    """Save where a new version was built, and that it is now the content of that relation."""
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    store, realm, body = core.coalitions.first.store, version.header.realm, version.body
    is_default, lines = realm == get_default_environment(core.coalitions.first), b""
    with store.open_batch():
        store.save(
            VersionRelationRow(
                realm, body.asset, body.partition, body.generation, msgspec.json.encode(build.relation)
            )
        )
        for relation in (*build.other_relations, build.relation):
            is_measured = relation is build.relation
            stored = replace(
                build, relation=relation, other_relations=[], definition=build.definition * is_measured
            )
            previous = store.find(RelationRow, realm, relation.key)
            row = RelationRow(
                realm, relation.key, body.asset, version_id, int(is_measured), msgspec.json.encode(stored)
            )
            store.save(row)
            if is_default and _encode_protected_write(row) != _encode_protected_write(previous):
                lines += _encode_write(row.asset, stored)
        if lines:
            # Append before the commit, so that a crash can't leave the file behind the store.
            with invalidate_on_error(home.protected_relations):
                append_to_file(home.protected_relations, lines)


def refresh_relations_file(core: CoalitionCore, home: NodeDirectory) -> None:
    """Recreate the file of protected relations from the store, without the lines that later builds have replaced."""
    first = core.coalitions.first
    rows = first.store.find_all(RelationRow, get_default_environment(first))
    content, path = RELATIONS_HEADER + b"".join(map(_encode_protected_write, rows)), home.protected_relations
    with suppress(OSError):
        if content == path.read_bytes():
            return
    with invalidate_on_error(path):
        write_file(path, content)


def _encode_protected_write(row: RelationRow | None) -> bytes:
    if row is None or not (build := msgspec.json.decode(row.build, type=RelationBuild)).protections:
        return b""
    return _encode_write(row.asset, build)


def _encode_write(asset: str, build: RelationBuild) -> bytes:
    return msgspec.json.encode(RelationWrite(AssetName.from_id(asset).path, build)) + b"\n"
