"""Tests partner assets in an organization's own asset graph, and how a run identifies its requester."""

import base64
import functools
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pytest

import dagster_runs
from comity.dagster_bridge import Requester, TicketFacts, govern, partner_assets
from comity.node.client import NodeClient, NodeNotRunningError
from comity.node.client.command_schemas import PartnerAsset
from comity.node.client.step_schemas import CodedReason, GovernanceSummary, ReadRequest
from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.asset_folder import AssetFolder, get_sidecar_path
from comity.steps.storage.exchange.bucket import BucketExchange
from dagster_runs import get_step_failure
from fake_node import MEMBER, FakeNode, create_fake_node_directory, decide_execute
from s3_server import create_bucket, run_s3_server
from sidecars import build_sidecar

# What these tests make are numbers, which no IO manager binds to lineage.
materialize = functools.partial(dagster_runs.materialize, unbound_writes="allow")


def build_partner_asset(partition: str = "", generation: int = 3) -> PartnerAsset:
    return PartnerAsset(
        asset="clinic-south.example/released",
        partition=partition,
        actuation="ac" * 32,
        digest="d1" * 32,
        media_type="text/csv",
        rows=131,
        columns=["time", "sex"],
        generation=generation,
        made_at=1_800_000_000 + generation,
        governance=GovernanceSummary(
            tier=1,
            realm="production",
            owners=["clinic-south.example"],
            purpose="survival_study",
            weight=700_000,
            data_classes=["health/released"],
            restrictions=[CodedReason("min_group_rows", {"column": "inst", "rows": 5})],
        ),
    )


@pytest.mark.slow
def test_partner_asset_spec_includes_provenance(node: FakeNode) -> None:
    node.published = [build_partner_asset()]
    (spec,) = partner_assets(node.home, io_manager_key="files")
    assert spec.metadata["dagster/io_manager_key"] == "files"
    (spec,) = partner_assets(node.home)
    assert spec.key.path == ["clinic-south.example", "released"]
    assert spec.group_name == "partners"
    assert spec.metadata["comity/asset"] == "clinic-south.example/released"
    assert spec.metadata["comity/actuation"] == "ac" * 32
    assert spec.metadata["comity/tier"] == 1
    assert spec.metadata["comity/owners"].value == ["clinic-south.example"]
    assert spec.metadata["comity/restrictions"].value[0]["code"] == "min_group_rows"
    # What is not known to be published shows no columns.
    assert "dagster/column_schema" not in spec.metadata
    assert spec.partitions_def is None
    # Dagster takes it as an external asset, and a step names it whole.
    node.default_decision = decide_execute

    # Not deps=[spec]: Dagster 1.12 makes that a name, in which it takes no dot.
    @dg.asset(ins={"south": dg.AssetIn(spec.key, dagster_type=dg.Nothing)})
    def pooled() -> None:
        return None

    assert materialize(node, spec, pooled, unbound_reads="allow").success
    assert node.steps[0].inputs[0].asset == "clinic-south.example/released"


def test_partner_asset_lists_only_materialized_partitions(node: FakeNode) -> None:
    node.published = [build_partner_asset("2024-02", 5), build_partner_asset("2024-01", 4)]
    (spec,) = partner_assets(node.home)
    assert spec.partitions_def.get_partition_keys() == ["2024-01", "2024-02"]
    assert spec.metadata["comity/generation"] == 5


SIDECAR = b'{"digest": ""}'


def create_exchange(folder: Path, *slots: tuple[str, str], member: str = "clinic-south.example") -> Path:
    """An exchange in which these partitions of assets lie, with sidecars."""
    asset_folder = AssetFolder(folder, shared=True)
    for asset, partition in slots:
        path = asset_folder.resolve_path([member, *asset.split("/")], partition, "parquet")
        asset_folder.write(path, b"bytes")
        asset_folder.write(get_sidecar_path(path), SIDECAR)
    return folder


def test_lists_only_partner_assets_present_in_exchange(
    node: FakeNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    unpublished = replace(build_partner_asset(), asset="clinic-south.example/orders")
    node.published = [build_partner_asset(), unpublished]
    exchange = create_exchange(tmp_path, ("released", ""))
    (spec,) = partner_assets(node.home, exchange=exchange)
    assert spec.key.path[-1] == "released"
    columns = spec.metadata["dagster/column_schema"].columns
    # A record names no types: Dagster's default would say that they are strings.
    assert [(column.name, column.type) for column in columns] == [("time", "unknown"), ("sex", "unknown")]
    assert node.reads == []
    assert "No published assets" not in caplog.text
    # This may be a wrong address. Dagster itself would only say that an input does not exist.
    assert partner_assets(node.home, exchange=tmp_path / "exchagne") == []
    assert f"No published assets were found in {tmp_path / 'exchagne'}" in caplog.text


@pytest.mark.slow
def test_definitions_load_while_a_store_is_down(node: FakeNode) -> None:
    node.published = [
        build_partner_asset(),
        replace(build_partner_asset(), asset="clinic-south.example/unpublished"),
    ]
    with run_s3_server() as options:
        store = create_bucket(options, "study")
        exchange_settings: dict[str, Any] = {"exchange": store.address, "exchange_options": store.options}
        BucketExchange(*exchange_settings.values()).write(
            "clinic-south.example/released.csv", b"1", build_sidecar(1, b"1")
        )
        (spec,) = partner_assets(node.home, **exchange_settings)
        assert spec.key.path[-1] == "released"
    assert partner_assets(node.home, **exchange_settings) == [spec]
    with create_fake_node_directory() as other:
        uncached = partner_assets(other, client=NodeClient.from_directory(node.home), **exchange_settings)
    assert spec.key in [listed.key for listed in uncached]


def test_sidecars_of_unknown_published_partitions_are_sent_to_node(node: FakeNode, tmp_path: Path) -> None:
    exchange = create_exchange(tmp_path, ("by/day", "2024-01/02"), ("by/day", "2024-01/03"))
    create_exchange(tmp_path, ("own", ""), member=MEMBER)
    node.set_governed_patterns("*/released")
    row = replace(build_partner_asset("2024-01/02"), asset="clinic-south.example/by/day")

    def publish_on_read(request: ReadRequest) -> None:
        node.published = [row, replace(row, partition="2024-01/03")]

    node.on_read = publish_on_read
    (spec,) = partner_assets(node.home, exchange=exchange)
    assert [(read_request.asset, read_request.partition) for read_request in node.reads] == [
        ("clinic-south.example/by/day", "2024-01/02"),
        ("clinic-south.example/by/day", "2024-01/03"),
    ]
    assert base64.b64decode(node.reads[0].sidecar) == SIDECAR
    assert spec.partitions_def.get_partition_keys() == ["2024-01/02", "2024-01/03"]


@pytest.mark.parametrize("partition", ["a...b", "x\ny", "\t", "a\0b"])
def test_partition_key_rejected_by_dagster_is_skipped(
    node: FakeNode, partition: str, caplog: pytest.LogCaptureFixture
) -> None:
    node.published = [build_partner_asset("fine"), build_partner_asset(partition)]
    (spec,) = partner_assets(node.home)
    assert spec.partitions_def.get_partition_keys() == ["fine"]
    assert "which Dagster rejected" in caplog.text
    node.published = [
        build_partner_asset(partition),
        replace(build_partner_asset(), asset="clinic-south.example/other"),
    ]
    (other,) = partner_assets(node.home)
    assert other.key.path[-1] == "other"


def test_only_newest_partitions_are_listed_above_limit(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("comity.dagster_bridge.partners.assets.PARTITIONS_MAX", 2)
    node.published = [build_partner_asset(str(number), number) for number in range(4)]
    (spec,) = partner_assets(node.home)
    assert spec.partitions_def.get_partition_keys() == ["2", "3"]
    assert "Only the newest 2 are listed" in caplog.text


def test_definitions_load_while_the_node_is_down(node: FakeNode, home: Path) -> None:
    node.published = [build_partner_asset()]
    before = partner_assets(home)
    node.socket.rename(home / "elsewhere")
    try:
        assert partner_assets(home) == before
        (home / "partner-assets.json").write_text("[{")
        with pytest.raises(NodeNotRunningError, match="comity node start"):
            partner_assets(home)
    finally:
        (home / "elsewhere").rename(node.socket)
    with pytest.raises(ConfigError, match="COMITY_HOME"):
        partner_assets()


def build_table_assets() -> list[dg.AssetsDefinition]:
    @dg.asset
    def cleaned() -> None:
        return None

    @dg.asset
    def released() -> None:
        return None

    return [cleaned, released]


@pytest.mark.slow
def test_requester_signs_one_ticket_per_run(node: FakeNode) -> None:
    ticket_requests: list[TicketFacts] = []

    def sign(facts: TicketFacts) -> bytes:
        ticket_requests.append(facts)
        return b"ticket"

    node.default_decision = decide_execute
    requester = Requester(credential="c1" * 32, sign_ticket=sign)
    result = materialize(node, *build_table_assets(), requester=requester, purpose="survival_study")
    assert result.success
    (facts,) = ticket_requests
    assert facts.run == result.run_id
    assert facts.assets == ("cleaned", "released")
    assert facts.purpose == "survival_study"
    for request in node.steps:
        assert (request.credential, base64.b64decode(request.ticket)) == ("c1" * 32, b"ticket")
        assert request.purpose == "survival_study"


def test_ticket_is_read_from_comity_ticket_file(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "ticket"
    path.write_bytes(b"signed before")
    node.default_decision = decide_execute
    monkeypatch.setenv("COMITY_TICKET", str(path))
    assert materialize(node, *build_table_assets()).success
    assert {base64.b64decode(request.ticket) for request in node.steps} == {b"signed before"}
    assert {request.credential for request in node.steps} == {""}


@pytest.mark.parametrize("content", [None, b""])
def test_step_fails_if_ticket_file_is_missing_or_empty(
    node: FakeNode, tmp_path: Path, content: bytes | None
) -> None:
    path = tmp_path / "ticket"
    if content is not None:
        path.write_bytes(content)
    node.default_decision = decide_execute
    assert "ticket" in get_step_failure(materialize(node, *build_table_assets(), ticket=path), "released")[0]
    assert node.steps == []


def test_govern_rejects_conflicting_or_invalid_arguments(node: FakeNode) -> None:
    defs = dg.Definitions(assets=build_table_assets())
    requester = Requester("c1" * 32, lambda _: b"ticket")
    with pytest.raises(ConfigError, match="not both"):
        govern(defs, home=node.home, requester=requester, ticket="somewhere")
    with pytest.raises(ConfigError, match="cannot combine an automation `credential`"):
        govern(defs, home=node.home, requester=requester, credential="c1" * 32)
    with pytest.raises(ConfigError, match="`socket` and `token` together"):
        govern(defs, socket=node.socket)
    with pytest.raises(ConfigError, match=r"expects dg\.Definitions"):
        govern(build_table_assets()[0])


def test_govern_accepts_socket_and_token_instead_of_node_directory(node: FakeNode) -> None:
    assets = build_table_assets()
    token = (node.home / "tokens" / "bridge").read_text().strip()
    govern(
        dg.Definitions(assets=assets),
        socket=node.socket,
        token=token,
        location="hospital",
        revision="4f2a",
        unbound_writes="allow",
    )
    node.default_decision = decide_execute
    assert dg.materialize(assets).success
    assert (node.steps[0].location, node.steps[0].revision) == ("hospital", "4f2a")
