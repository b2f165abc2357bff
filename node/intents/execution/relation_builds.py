"""Saves the relation of each new version of a dbt model, which `node/derived_state/relations.py` reads."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from comity.node.client.stored_data_schemas import RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.versions import get_version_record
from comity.node.store.state_rows import RelationRow, VersionRelationRow


def remember_build(core: CoalitionCore, version_id: bytes, build: RelationBuild) -> None:
    """Save where a new version was built, and that it is now the content of that relation."""
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    store, realm, body = core.coalitions.first.store, version.header.realm, version.body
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
            store.save(
                RelationRow(
                    realm, relation.key, body.asset, version_id, int(is_measured), msgspec.json.encode(stored)
                )
            )
