"""Saves the relation of each new version of a dbt model, which `node/derived_state/relations.py` reads.

The protected relations are also copied to a file, for `steps/dbt/offline_relations.py`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import msgspec

from comity.node.client.relation_schemas import RELATIONS_HEADER, RelationWrite
from comity.node.client.stored_data_schemas import Relation, RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.core.node_state import NodeState
from comity.node.derived_state.audited_classes import forget_audited_classes
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.outage_files import invalidate_on_error
from comity.node.node_dir.private_files import append_to_file, write_file
from comity.node.store.state_rows import HookTargetRow, RelationRow, UntracedBuildRow, VersionRelationRow
from comity.protocol.serialization.name_escaping import AssetName


def remember_build(core: CoalitionCore, home: NodeDirectory, version_id: bytes, build: RelationBuild) -> None:
    """Save where a new version was built, and that it is now the content of that relation."""
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    state = core.coalitions.node_state
    realm = version.header.realm
    body = version.body
    is_default = realm == get_default_environment(core.coalitions.first_joined or core)
    lines = b""
    with state.open_batch(durable=True):
        state.save(
            VersionRelationRow(
                realm, body.asset, body.partition, body.generation, msgspec.json.encode(build.relation)
            )
        )
        # The version has accounted for the builds before it.
        for untraced in state.find_all(UntracedBuildRow, realm, body.asset):
            state.delete(UntracedBuildRow, realm, body.asset, untraced.name)
        if is_default:
            forget_audited_classes(core, body.asset)
        if build.ends_hook_writes:
            state.delete(HookTargetRow, realm, build.model)
        for relation in (*build.other_relations, build.relation):
            is_measured = relation is build.relation
            stored = replace(
                build,
                relation=relation,
                other_relations=[],
                hook_digests=[],
                definition=build.definition if is_measured else "",
                table_digest=build.table_digest if is_measured else "",
            )
            replaced = _find_rows(state, realm, relation)
            row = RelationRow(
                realm, relation.key, body.asset, version_id, int(is_measured), msgspec.json.encode(stored)
            )
            for previous in replaced:
                state.delete(RelationRow, realm, previous.key)
            state.save(row)
            if is_default:
                lines += _encode_changes(replaced, row)
        if lines:
            # Append before the commit, so that a crash can't leave the file behind the database.
            with invalidate_on_error(home.protected_relations):
                append_to_file(home.protected_relations, lines)


def _find_rows(state: NodeState, realm: str, relation: Relation) -> list[RelationRow]:
    """Return the rows about a relation, including those that an earlier release saved under other keys."""
    if relation.adapter not in ("athena", "bigquery"):
        return list(filter(None, [state.find(RelationRow, realm, relation.key)]))
    name = relation.name.casefold()
    namesakes = (row for row in state.find_all(RelationRow, realm) if row.key.endswith(name))
    return [row for row in namesakes if _decode_write(row).build.relation.is_same(relation)]


def _encode_changes(replaced: list[RelationRow], row: RelationRow) -> bytes:
    """Return the lines with which the file of protected relations describes `row` instead of the `replaced` rows."""
    if _encode_protected_write(row) == b"".join(map(_encode_protected_write, replaced)):
        return b""
    write = _decode_write(row)
    cleared = [
        replace(previous, build=replace(previous.build, protections=[]))
        for previous in map(_decode_write, replaced)
        if previous.line_key != write.line_key
    ]
    return msgspec.json.Encoder().encode_lines([*cleared, write])


def refresh_relations_file(core: CoalitionCore, home: NodeDirectory) -> None:
    """Recreate the file of protected relations from the database, without the lines that later builds have replaced.

    The file is left as it is while the first coalition, whose default environment it describes, is unavailable.
    """
    state = core.coalitions.node_state
    first = core.coalitions.first_joined
    realm = get_default_environment(first or core)
    if state.was_lost:
        _recover_relations(core, home, realm)
    if first is None:
        return
    rows = state.find_all(RelationRow, realm)
    content = RELATIONS_HEADER + b"".join(map(_encode_protected_write, rows))
    path = home.protected_relations
    with suppress(OSError):
        if content == path.read_bytes():
            return
    with invalidate_on_error(path):
        write_file(path, content)


def _recover_relations(core: CoalitionCore, home: NodeDirectory, realm: str) -> None:
    """Save the relations that only the file still lists, because the database that had them was lost."""
    try:
        lines = home.protected_relations.read_bytes().removeprefix(RELATIONS_HEADER)
        writes = msgspec.json.Decoder(RelationWrite).decode_lines(lines)
    except (OSError, msgspec.DecodeError, UnicodeError):
        return
    state = core.coalitions.node_state
    known = {_decode_write(row).build.relation.key for row in state.find_all(RelationRow)}
    for write in writes:
        if (key := write.build.relation.key) not in known:
            asset = AssetName(core.identity.member, write.asset).id
            state.save(RelationRow(realm, key, asset, b"", 0, msgspec.json.encode(write.build)))


def _encode_protected_write(row: RelationRow) -> bytes:
    write = _decode_write(row)
    # The digest changes with every build, and would add a line each time.
    write = replace(write, build=replace(write.build, table_digest=""))
    return msgspec.json.encode(write) + b"\n" if write.build.protections else b""


def _decode_write(row: RelationRow) -> RelationWrite:
    return RelationWrite(
        AssetName.from_id(row.asset).path, msgspec.json.decode(row.build, type=RelationBuild)
    )
