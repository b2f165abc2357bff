"""Tests that a preview has its own versions, which production never reads, counts, shows, or rolls back to."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from asset_versions import materialize_version, request_permit
from comity.node.client.step_schemas import InputSpec, ReadRequest, StepRequest
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state import automation_credentials, published_assets, record_lookup
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.execution import reads
from comity.node.store.queries import Store
from comity.node.store.rows import Head
from comity.protocol.serialization.identifiers import sha256
from invalidated_versions import A, get_version_state, publish_verification
from memory_coalition import FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from older_stores import downgrade_store
from virtual_time_nodes import VirtualTimeNode, advance_time_until, create_standalone_core, run_virtual_nodes

PREVIEW = "preview/pr-12"
PREVIEWS = "automation/pr-12"


def world_with_previews(*members: str) -> MemoryCoalition:
    world = MemoryCoalition(FOUR_MEMBERS)
    for name in members:
        issued = world[name].credential(PREVIEWS, kind="automation", held_by="node/n1", realms=(PREVIEW,))
        world.common.append(issued)
        world.distribute_records(issued)
    return world


def newest(node: VirtualTimeNode, asset: str, realm: str = "production") -> bytes | None:
    heads = list_effective_heads(node.core, asset, "", realm)
    return heads[0].actuation if heads else None


def record_of(node: VirtualTimeNode, made: bytes) -> Any:
    held = node.core.record_set.get(made)
    assert held is not None
    return held.record


def slot(node: VirtualTimeNode, made: bytes) -> tuple[int, bytes | None]:
    record: Any = node.core.record_set.get(made)
    return record.body.generation, record.body.previous


@pytest.mark.slow
async def test_production_and_preview_keep_separate_version_chains(autojump_clock) -> None:
    world = world_with_previews(NORTH)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, world, "plain/a", run="1")
        tried = await materialize_version(north, world, "plain/a", run="pr", who=PREVIEWS)
        assert (newest(north, A), newest(north, A, PREVIEW)) == (first, tried)
        assert newest(north, A, "preview/pr-13") == first
        content = b"plain/a 1"
        assert reads.verify_read(north.core, ReadRequest("", A, sha256(content).hex(), len(content))).admitted
        assert record_lookup.resolve_record_id(north.core, "plain/a") == first
        second = await materialize_version(north, world, "plain/a", run="2")
        again = await materialize_version(north, world, "plain/a", run="pr2", who=PREVIEWS)
        # One count for all, and each realm goes on from its own version.
        assert [slot(north, made) for made in (first, tried, second, again)] == [
            (1, None),
            (2, None),
            (3, first),
            (4, tried),
        ]
        await publish_verification(north, second)
        await advance_time_until(lambda: get_version_state(north, second) == "rolled_back")
        assert (newest(north, A), newest(north, A, PREVIEW)) == (first, again)
        await publish_verification(north, again)
        await advance_time_until(lambda: newest(north, A, PREVIEW) == tried)
        assert newest(north, A) == first


@pytest.mark.slow
async def test_revoked_preview_falls_back_to_production_version(autojump_clock) -> None:
    """Its data are deleted, and a later preview of the same name begins with production's."""
    world = world_with_previews(NORTH)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, world, "plain/a", run="1")
        tried = await materialize_version(north, world, "plain/a", run="pr", who=PREVIEWS)
        assert newest(north, A, PREVIEW) == tried
        north.core.admit_records([world[NORTH].revoke(world[NORTH].credentials[PREVIEWS][1].id)])
        assert (newest(north, A, PREVIEW), newest(north, A)) == (first, first)


async def test_check_in_preview_reads_preview_version(autojump_clock) -> None:
    world = world_with_previews(NORTH)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        content = b"plain/a pr"
        await materialize_version(north, world, "plain/a", run="1")
        tried = await materialize_version(north, world, "plain/a", run="pr", who=PREVIEWS)

        def told(who: str) -> Any:
            credential = world[NORTH].credentials[who][1].id.hex()
            inputs = [InputSpec("plain/a")]
            form = StepRequest("dagster", "1", "check", "job", "00" * 32, [], inputs, credential=credential)
            return decisions.submit_step(north.core, form, StepDefaults("care", None))

        assert told("automation/main").apart == ""
        realm = told(PREVIEWS).apart
        assert realm == PREVIEW
        form = ReadRequest("", A, sha256(content).hex(), len(content), to_check=True, realm=realm)
        assert reads.verify_read(north.core, form).actuation == tried.hex()


@pytest.mark.slow
async def test_partner_sees_preview_versions_only_within_same_preview(autojump_clock) -> None:
    world = world_with_previews(NORTH, INSTITUTE)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        south = nodes[SOUTH]
        first = await materialize_version(north, world, "plain/a", run="1")
        tried = await materialize_version(north, world, "plain/a", run="pr", who=PREVIEWS)
        await south.service.fetch_head(A, "")
        assert [row.actuation for row in published_assets.list_coalition_partner_assets(south.core)] == [
            first.hex()
        ]
        assert south.core.record_set.get(tried) is None
        below = await request_permit(institute, world, "plain/b", A, who=PREVIEWS)
        intent: Any = institute.core.record_set.get(bytes.fromhex(below.intent))
        assert (below.outcome, intent.body.classes[0].inputs) == ("execute", (tried,))
        in_production = await request_permit(institute, world, "plain/b", A, run="2")
        intent = institute.core.record_set.get(bytes.fromhex(in_production.intent))
        assert (in_production.outcome, intent.body.classes[0].inputs) == ("execute", (first,))
        assert [row.actuation for row in published_assets.list_coalition_partner_assets(institute.core)] == [
            first.hex()
        ]


def test_preview_credential_is_not_default_for_production_runs() -> None:
    world = world_with_previews(NORTH)
    main = world[NORTH].credentials["automation/main"][1]
    core = create_standalone_core(world, NORTH)
    assert automation_credentials.get_default_credential_id(core) == main.id
    assert automation_credentials.get_default_environment(core) == "production"
    assert automation_credentials.is_isolated_environment(core, PREVIEW)
    # Nor does it when the one for production has ended.
    core.admit_records([world[NORTH].revoke(main.id)])
    assert automation_credentials.get_default_credential_id(core) is None


def test_node_with_only_preview_credential_defaults_to_preview() -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    world.common = [r for r in world.common if r.header.kind != "credential"]
    world.common.append(
        world[NORTH].credential(PREVIEWS, kind="automation", held_by="node/n1", realms=(PREVIEW,))
    )
    core = create_standalone_core(world, NORTH)
    assert automation_credentials.get_default_credential_id(core) == world[NORTH].credentials[PREVIEWS][1].id
    assert automation_credentials.get_default_environment(core) == PREVIEW
    assert not automation_credentials.is_isolated_environment(core, PREVIEW)
    assert automation_credentials.is_isolated_environment(core, "preview/isolated")


async def test_legacy_store_restores_production_head_replaced_by_preview(
    autojump_clock, tmp_path: Path
) -> None:
    """A preview had taken its place there."""
    world = world_with_previews(NORTH)
    path = tmp_path / "home" / "store.db"
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, world, "plain/a", run="1")
        tried = await materialize_version(north, world, "plain/a", run="pr", who=PREVIEWS)
        only = await materialize_version(north, world, "plain/b", run="pr", who=PREVIEWS)
        made: Any = {i: record_of(north, i) for i in (first, tried, only)}
        coalition = north.core.coalition
    # As it was written then: the preview names production's version as the one before.
    bent: Any = world[NORTH].node.create_record(
        "actuation",
        _with_previous(made[tried], first),
        made[tried].header.at,
        subject=made[tried].header.subject,
        outcome="promoted",
        realm=PREVIEW,
        governance=made[tried].header.governance,
    )
    store = Store(path)
    store.put([made[first], bent, made[only]])
    other = f"{NORTH}/plain/b"
    store.advance_head(Head(coalition, A, "", 2, bent.id))
    store.advance_head(Head(coalition, other, "", 1, only))
    store.close()
    downgrade_store(path, 2)
    store = Store(path)
    assert store.list_heads(A) == [Head(coalition, A, "", 1, first)]
    assert store.list_heads(other) == []
    assert [head.actuation for head in store.list_heads(f"{PREVIEW}\0{A}")] == [bent.id]
    assert [head.actuation for head in store.list_heads(f"{PREVIEW}\0{other}")] == [only]
    assert [head.generation for head in store.list_heads(f"preview\0{A}")] == [2]
    store.close()


def _with_previous(record: Any, previous: bytes) -> Any:
    import msgspec

    from comity.attestation.authority.authoring import NO_SALT
    from comity.protocol.serialization.body_decoding import decode_body

    return msgspec.structs.replace(decode_body(record), previous=previous, salt=NO_SALT)
