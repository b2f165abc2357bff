"""Finds the column classes of the builds that started after a table's latest record, and have no record themselves.

dbt writes in place, so such a build may have stored rows that the next version retains. Its permit has their classes,
unless the step has reported the build as untraced (see `steps/dbt/untraced_builds.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import ALL_COLUMNS_KEY, unpack_column_classes
from comity.node.client.problems import RequestRefusedError
from comity.node.client.relation_schemas import UnrecordedBuilds, UntracedBuild
from comity.node.client.stored_data_schemas import Relation
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.audited_classes import has_older_input, iter_audited_classes
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.relations import find_version_relation
from comity.node.derived_state.unfinished_starts import (
    get_intent_time,
    has_unfinished_start,
    list_unfinished_starts,
)
from comity.node.derived_state.versions import Version
from comity.node.store.state_rows import UntracedBuildRow
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.decision_inputs.column_classes import PLAIN, compute_column_key, get_withheld_classes


def has_unfinished_build(core: CoalitionCore, version: Version) -> bool:
    """Check whether dbt built a version, and a later build may have changed its table without a record."""
    return find_version_relation(core, version) is not None and has_unfinished_start(core, version, b"")


def save_untraced_build(core: CoalitionCore, intent_id: bytes, name: str, build: UntracedBuild) -> None:
    """Remember a build of a step's output until the asset's next record.

    Raises:
        `RequestRefusedError`: `not_found` if the intent doesn't write the asset.
    """
    asset = resolve_asset_id(core, name)
    intents = list_linked_intents(core, intent_id)
    ids = msgspec.msgpack.encode([linked for _, linked in intents])
    for coalition, linked in intents:
        intent = coalition.record_set.get(linked, Intent)
        if intent is None or all(group.asset != asset for group in intent.body.classes):
            continue
        row = UntracedBuildRow(intent.header.realm, asset, build.name, ids, msgspec.json.encode(build))
        core.coalitions.node_state.save(row)
        return
    raise RequestRefusedError("not_found", "The step has no such output.", 404)


def may_have_unrecorded_classes(core: CoalitionCore, asset: str, realm: str) -> bool:
    """Check whether a build without a record may have stored classified values in an asset's table."""
    if _list_untraced_builds(core, asset, realm):
        return True
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is None:
            continue
        for build in _iter_unrecorded_builds(coalition, asset, realm):
            if any(keys for name, keys in _iter_stored_classes(governance, build) if name != PLAIN):
                return True
    return False


def describe_unrecorded_builds(core: CoalitionCore, intent_id: bytes, asset: str) -> UnrecordedBuilds | None:
    """Describe the earlier builds of a step's output that have no record, or return `None` if there are none."""
    keys_by_class = defaultdict[str, set[str]](set)
    realm: str | None = None
    has_other_code = False
    for coalition, linked in list_linked_intents(core, intent_id):
        intent = coalition.record_set.get(linked, Intent)
        governance = coalition.record_set.get_governance()
        if intent is None or governance is None:
            continue
        sources = {group.source for group in intent.body.classes if group.asset == asset}
        if sources and intent.header.realm == get_default_environment(coalition):
            for name, key in iter_audited_classes(core, asset):
                realm = intent.header.realm
                keys_by_class[name].add(key)
            if has_older_input(core, asset):
                realm = intent.header.realm
                has_other_code = True
        for build in (
            _iter_unrecorded_builds(coalition, asset, intent.header.realm, linked) if sources else ()
        ):
            realm = intent.header.realm
            has_other_code |= build.group.source is None or build.group.source not in sources
            for name, keys in _iter_stored_classes(governance, build):
                keys_by_class[name].update(key.hex() for key in keys)
    if realm is None:
        return None
    classes = {name: sorted(keys) for name, keys in keys_by_class.items()}
    return UnrecordedBuilds(classes, has_other_code, _list_untraced_builds(core, asset, realm))


def _list_untraced_builds(core: CoalitionCore, asset: str, realm: str) -> list[UntracedBuild]:
    rows = core.coalitions.node_state.find_all(UntracedBuildRow, realm, asset)
    builds = (msgspec.json.decode(row.build, type=UntracedBuild) for row in rows)
    return [build for build in builds if not build.is_rejected and build.view is None]


def find_unrecorded_views(core: CoalitionCore, realm: str) -> dict[str, list[Relation]]:
    """Return the views whose builds have started and have no record, by the IDs of their enforced assets."""
    views = defaultdict[str, list[Relation]](list)
    for row in core.coalitions.node_state.find_all(UntracedBuildRow, realm):
        build = msgspec.json.decode(row.build, type=UntracedBuild)
        if build.view is not None and not build.is_rejected and not core.read_audit_mode().covers(row.asset):
            views[row.asset].append(build.view)
    return dict(views)


def _list_rejected_intents(core: CoalitionCore, asset: str, realm: str) -> set[bytes]:
    """Return the intents under which the database rejected every build of an asset, so that nothing was stored."""
    rejected = set[bytes]()
    others = set[bytes]()
    for row in core.coalitions.node_state.find_all(UntracedBuildRow, realm, asset):
        is_rejected = msgspec.json.decode(row.build, type=UntracedBuild).is_rejected
        (rejected if is_rejected else others).update(msgspec.msgpack.decode(row.intents, type=list[bytes]))
    return rejected - others


def _iter_unrecorded_builds(
    core: CoalitionCore, asset: str, realm: str, except_intent: bytes = b""
) -> Iterator[PermittedGroup]:
    """Yield the permitted output of each unfinished start, in any partition, because all of them share one table."""
    heads = list_effective_heads(core, asset, None, realm)
    generations = {head.partition: head.generation for head in heads}
    # The newest version has already accounted for the builds before it.
    versions = core.record_set.get_all([head.actuation for head in heads], MaterializationRecord)
    newest = max(versions, key=lambda version: version.header.at, default=None)
    since = get_intent_time(core, newest) if newest is not None else 0
    later = core.store.find_intent_ids(
        core.coalition, asset=asset, member=core.identity.member, since=since, limit=-1
    )
    ignored = {except_intent, *_list_rejected_intents(core, asset, realm)}
    for intent in core.record_set.get_all(set(later) - ignored, Intent):
        if intent.header.realm != realm:
            continue
        partitions = set[str]()
        for group in (group for group in intent.body.classes if group.asset == asset):
            newer = (item for item in group.items if item.generation > generations.get(item.partition, 0))
            partitions.update(item.partition for item in newer)
        starts = list_unfinished_starts(core, intent, asset, partitions, with_discarded=True)
        for permit in core.record_set.get_all({start.body.permit for start in starts}, Permit):
            permitted = list_permitted_groups(intent.body, permit.body.claims)
            yield from (each for each in permitted if each.group.asset == asset)


def _iter_stored_classes(governance: Governance, build: PermittedGroup) -> Iterator[tuple[str, set[bytes]]]:
    """Yield each class with the keys of its columns, except for the columns that the build had to withhold."""
    withheld = get_withheld_classes(build.claim.obligations)
    allowed = set(map(compute_column_key, build.list_allowed_columns()))
    for (name, _), keys in unpack_column_classes(governance, build.claim.state.column_classes).items():
        if build.group.may_have_undeclared_columns():
            if name not in withheld:
                yield name, keys
        else:
            yield name, allowed if ALL_COLUMNS_KEY in keys else allowed & keys
