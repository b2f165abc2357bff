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


def create_coalition_with_previews(*members: str) -> MemoryCoalition:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    for name in members:
        issued = coalition[name].credential(
            PREVIEWS, kind="automation", holder_key="node/n1", realms=(PREVIEW,)
        )
        coalition.common.append(issued)
        coalition.distribute_records(issued)
    return coalition


def get_newest_version(node: VirtualTimeNode, asset: str, realm: str = "production") -> bytes | None:
    heads = list_effective_heads(node.core, asset, "", realm)
    return heads[0].actuation if heads else None


def get_record(node: VirtualTimeNode, version_id: bytes) -> Any:
    stored_record = node.core.record_set.get(version_id)
    assert stored_record is not None
    return stored_record.record


def get_slot(node: VirtualTimeNode, version_id: bytes) -> tuple[int, bytes | None]:
    record: Any = node.core.record_set.get(version_id)
    return record.body.generation, record.body.previous


@pytest.mark.slow
async def test_production_and_preview_keep_separate_version_chains(autojump_clock) -> None:
    coalition = create_coalition_with_previews(NORTH)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, coalition, "plain/a", run="1")
        preview_version = await materialize_version(north, coalition, "plain/a", run="pr", who=PREVIEWS)
        assert (get_newest_version(north, A), get_newest_version(north, A, PREVIEW)) == (
            first,
            preview_version,
        )
        assert get_newest_version(north, A, "preview/pr-13") == first
        content = b"plain/a 1"
        assert reads.verify_read(north.core, ReadRequest("", A, sha256(content).hex(), len(content))).admitted
        assert record_lookup.resolve_record_id(north.core, "plain/a") == first
        second = await materialize_version(north, coalition, "plain/a", run="2")
        second_preview = await materialize_version(north, coalition, "plain/a", run="pr2", who=PREVIEWS)
        # One count for all, and each realm goes on from its own version.
        assert [
            get_slot(north, version_id) for version_id in (first, preview_version, second, second_preview)
        ] == [
            (1, None),
            (2, None),
            (3, first),
            (4, preview_version),
        ]
        await publish_verification(north, second)
        await advance_time_until(lambda: get_version_state(north, second) == "rolled_back")
        assert (get_newest_version(north, A), get_newest_version(north, A, PREVIEW)) == (
            first,
            second_preview,
        )
        await publish_verification(north, second_preview)
        await advance_time_until(lambda: get_newest_version(north, A, PREVIEW) == preview_version)
        assert get_newest_version(north, A) == first


@pytest.mark.slow
async def test_revoked_preview_falls_back_to_production_version(autojump_clock) -> None:
    """Its data are deleted, and a later preview of the same name begins with production's."""
    coalition = create_coalition_with_previews(NORTH)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, coalition, "plain/a", run="1")
        preview_version = await materialize_version(north, coalition, "plain/a", run="pr", who=PREVIEWS)
        assert get_newest_version(north, A, PREVIEW) == preview_version
        north.core.admit_records([coalition[NORTH].revoke(coalition[NORTH].credentials[PREVIEWS][1].id)])
        assert (get_newest_version(north, A, PREVIEW), get_newest_version(north, A)) == (first, first)


async def test_check_in_preview_reads_preview_version(autojump_clock) -> None:
    coalition = create_coalition_with_previews(NORTH)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        content = b"plain/a pr"
        await materialize_version(north, coalition, "plain/a", run="1")
        preview_version = await materialize_version(north, coalition, "plain/a", run="pr", who=PREVIEWS)

        def submit_check_step(who: str) -> Any:
            credential = coalition[NORTH].credentials[who][1].id.hex()
            inputs = [InputSpec("plain/a")]
            request = StepRequest(
                "dagster", "1", "check", "job", "00" * 32, [], inputs, credential=credential
            )
            return decisions.submit_step(north.core, request, StepDefaults("care", None))

        assert submit_check_step("automation/main").apart == ""
        realm = submit_check_step(PREVIEWS).apart
        assert realm == PREVIEW
        request = ReadRequest("", A, sha256(content).hex(), len(content), to_check=True, realm=realm)
        assert reads.verify_read(north.core, request).actuation == preview_version.hex()


@pytest.mark.slow
async def test_partner_sees_preview_versions_only_within_same_preview(autojump_clock) -> None:
    coalition = create_coalition_with_previews(NORTH, INSTITUTE)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        south = nodes[SOUTH]
        first = await materialize_version(north, coalition, "plain/a", run="1")
        preview_version = await materialize_version(north, coalition, "plain/a", run="pr", who=PREVIEWS)
        await south.service.fetch_head(A, "")
        assert [row.actuation for row in published_assets.list_coalition_partner_assets(south.core)] == [
            first.hex()
        ]
        assert south.core.record_set.get(preview_version) is None
        below = await request_permit(institute, coalition, "plain/b", A, who=PREVIEWS)
        intent: Any = institute.core.record_set.get(bytes.fromhex(below.intent))
        assert (below.outcome, intent.body.classes[0].inputs) == ("execute", (preview_version,))
        production_response = await request_permit(institute, coalition, "plain/b", A, run="2")
        intent = institute.core.record_set.get(bytes.fromhex(production_response.intent))
        assert (production_response.outcome, intent.body.classes[0].inputs) == ("execute", (first,))
        assert [row.actuation for row in published_assets.list_coalition_partner_assets(institute.core)] == [
            first.hex()
        ]


def test_preview_credential_is_not_default_for_production_runs() -> None:
    coalition = create_coalition_with_previews(NORTH)
    main_credential = coalition[NORTH].credentials["automation/main"][1]
    core = create_standalone_core(coalition, NORTH)
    assert automation_credentials.get_default_credential_id(core) == main_credential.id
    assert automation_credentials.get_default_environment(core) == "production"
    assert automation_credentials.is_isolated_environment(core, PREVIEW)
    # Nor does it when the one for production has ended.
    core.admit_records([coalition[NORTH].revoke(main_credential.id)])
    assert automation_credentials.get_default_credential_id(core) is None


def test_node_with_only_preview_credential_defaults_to_preview() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    coalition.common = [r for r in coalition.common if r.header.kind != "credential"]
    coalition.common.append(
        coalition[NORTH].credential(PREVIEWS, kind="automation", holder_key="node/n1", realms=(PREVIEW,))
    )
    core = create_standalone_core(coalition, NORTH)
    assert (
        automation_credentials.get_default_credential_id(core) == coalition[NORTH].credentials[PREVIEWS][1].id
    )
    assert automation_credentials.get_default_environment(core) == PREVIEW
    assert not automation_credentials.is_isolated_environment(core, PREVIEW)
    assert automation_credentials.is_isolated_environment(core, "preview/isolated")


async def test_legacy_store_restores_production_head_replaced_by_preview(
    autojump_clock, tmp_path: Path
) -> None:
    """A preview had taken its place there."""
    memory_coalition = create_coalition_with_previews(NORTH)
    path = tmp_path / "home" / "store.db"
    async with run_virtual_nodes(memory_coalition) as nodes:
        north = nodes[NORTH]
        first = await materialize_version(north, memory_coalition, "plain/a", run="1")
        preview_version = await materialize_version(
            north, memory_coalition, "plain/a", run="pr", who=PREVIEWS
        )
        preview_only_version = await materialize_version(
            north, memory_coalition, "plain/b", run="pr", who=PREVIEWS
        )
        records: Any = {i: get_record(north, i) for i in (first, preview_version, preview_only_version)}
        coalition = north.core.coalition
    # As it was written then: the preview names production's version as the one before.
    forged_record: Any = memory_coalition[NORTH].node.create_record(
        "actuation",
        _with_previous(records[preview_version], first),
        records[preview_version].header.at,
        subject=records[preview_version].header.subject,
        outcome="promoted",
        realm=PREVIEW,
        governance=records[preview_version].header.governance,
    )
    store = Store(path)
    store.put([records[first], forged_record, records[preview_only_version]])
    other = f"{NORTH}/plain/b"
    store.advance_head(Head(coalition, A, "", 2, forged_record.id))
    store.advance_head(Head(coalition, other, "", 1, preview_only_version))
    store.close()
    downgrade_store(path, 2)
    store = Store(path)
    assert store.list_heads(A) == [Head(coalition, A, "", 1, first)]
    assert store.list_heads(other) == []
    assert [head.actuation for head in store.list_heads(f"{PREVIEW}\0{A}")] == [forged_record.id]
    assert [head.actuation for head in store.list_heads(f"{PREVIEW}\0{other}")] == [preview_only_version]
    assert [head.generation for head in store.list_heads(f"preview\0{A}")] == [2]
    store.close()


def _with_previous(record: Any, previous: bytes) -> Any:
    import msgspec

    from comity.attestation.authority.authoring import NO_SALT
    from comity.protocol.serialization.body_decoding import decode_body

    return msgspec.structs.replace(decode_body(record), previous=previous, salt=NO_SALT)
