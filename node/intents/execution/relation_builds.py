"""Saves the relation of each new version of a dbt model, which `node/derived_state/relations.py` reads.

The protected relations are also copied to a file, for `steps/dbt/offline_relations.py`.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace

import msgspec
import structlog

from comity.node.client.relation_schemas import RelationWrite
from comity.node.client.stored_data_schemas import RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import append_to_file, translate_os_errors, write_file
from comity.node.store.state_rows import RelationRow, VersionRelationRow
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName

log = structlog.get_logger("comity.node")


def remember_build(core: CoalitionCore, home: NodeDirectory, version_id: bytes, build: RelationBuild) -> None:
    """Save where a new version was built, and that it is now the content of that relation."""
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    store, realm, body = core.coalitions.first.store, version.header.realm, version.body
    is_default, lines = realm == get_default_environment(core), b""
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
        with _log_write_errors():
            append_to_file(home.protected_relations, lines)


def refresh_relations_file(core: CoalitionCore, home: NodeDirectory) -> None:
    """Recreate the file of protected relations from the store, without the lines that later builds have replaced."""
    rows = core.coalitions.first.store.find_all(RelationRow, get_default_environment(core))
    content, path = b"".join(map(_encode_protected_write, rows)), home.protected_relations
    with _log_write_errors(), translate_os_errors(path, "read"):
        if content != (path.read_bytes() if path.exists() else b""):
            write_file(path, content)


@contextmanager
def _log_write_errors() -> Generator[None, None, None]:
    """Keep a failed write from failing a request whose record is already signed. The next refresh retries it."""
    try:
        yield
    except ConfigError as exc:
        log.error("governed_not_written", detail=str(exc))  # noqa: TRY400  # the message has the cause


def _encode_protected_write(row: RelationRow | None) -> bytes:
    if row is None or not (build := msgspec.json.decode(row.build, type=RelationBuild)).protections:
        return b""
    return _encode_write(row.asset, build)


def _encode_write(asset: str, build: RelationBuild) -> bytes:
    return msgspec.json.encode(RelationWrite(AssetName.from_id(asset).path, build)) + b"\n"
