"""Tests the partner sensor, which requests a run once all watched assets exist and once for each new version."""

from __future__ import annotations

import hashlib
import json
import random
from dataclasses import replace
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import dagster as dg
import pytest
from dagster_shared.serdes import serialize_value

from comity.dagster_bridge import partner_sensor
from comity.dagster_bridge.partners.sensor import (
    REQUESTS_MAX,
    _build_run_request,
    _decode_cursor,
    _encode_cursor,
)
from comity.node.client import NodeClient
from comity.node.client.command_schemas import PartnerAsset
from comity.node.client.step_schemas import GovernanceSummary
from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.asset_folder import AssetFolder, get_sidecar_path
from fake_node import FakeNode

NORTH = "clinic-north.example/released"
SOUTH = "clinic-south.example/released"
RNG = random.Random(1)
STATE = GovernanceSummary(tier=1, realm="production", owners=[], purpose="care", weight=0)


@dg.asset
def pooled() -> None: ...


@dg.asset(partitions_def=dg.StaticPartitionsDefinition(["a", "b", *(f"p{n}" for n in range(1, 6))]))
def daily() -> None: ...


def build_partner_asset(asset: str, number: int, partition: str = "") -> PartnerAsset:
    return PartnerAsset(
        asset=asset,
        partition=partition,
        actuation=f"{number:02x}" * 32,
        digest="d1" * 32,
        media_type="text/csv",
        generation=number,
        made_at=1_800_000_000 + number,
        governance=STATE,
    )


class SensorDriver:
    """A sensor that is looked at again and again, with the cursor that it left."""

    def __init__(self, node: FakeNode, **options: Any) -> None:
        settings: dict[str, Any] = {"watch": [NORTH, SOUTH], "target": [pooled], "home": node.home} | options
        self.sensor = partner_sensor("pooling", **settings)
        self.cursor: str | None = None

    def tick(self) -> list[dg.RunRequest]:
        definitions = dg.Definitions([pooled, daily], sensors=[self.sensor])
        context = dg.build_sensor_context(cursor=self.cursor, definitions=definitions)
        data = self.sensor.evaluate_tick(context)
        self.cursor = data.cursor
        self.skipped = data.skip_message or ""
        return list(data.run_requests or [])


def test_requests_run_when_all_assets_exist_and_for_each_new_version(node: FakeNode) -> None:
    driver = SensorDriver(node)
    assert driver.tick() == []
    assert driver.skipped == f"Waiting for the first version of {NORTH}, {SOUTH}."
    node.published = [build_partner_asset(NORTH, 1)]
    assert driver.tick() == []
    assert driver.skipped == f"Waiting for the first version of {SOUTH}."
    node.published = [
        build_partner_asset(NORTH, 1),
        build_partner_asset(SOUTH, 2),
        build_partner_asset("clinic-east.example/released", 7),
    ]
    (first,) = driver.tick()
    assert first.partition_key is None
    assert first.tags["comity/partner_versions"] == f"{'01' * 8}, {'02' * 8}"
    assert (driver.tick(), driver.skipped) == ([], "No new versions.")
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 3)]
    (second,) = driver.tick()
    # Of what is not watched nothing is asked for.
    node.published.append(build_partner_asset("clinic-east.example/released", 8))
    assert driver.tick() == []
    # The third version is taken back, and the second stands again: what was made has to be made anew.
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    (third,) = driver.tick()
    assert len({first.run_key, second.run_key, third.run_key}) == 3


def test_repeated_tick_requests_same_run_key(node: FakeNode) -> None:
    """Dagster kept the run and not the cursor: the key says that it is the same."""
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    driver = SensorDriver(node)
    (first,) = driver.tick()
    driver.cursor = None
    assert [repeated_request.run_key for repeated_request in driver.tick()] == [first.run_key]


def test_requests_run_for_each_partition_that_all_partners_have(node: FakeNode) -> None:
    driver = SensorDriver(node, target=[daily])
    node.published = [
        build_partner_asset(NORTH, 1, "a"),
        build_partner_asset(NORTH, 2, "b"),
        build_partner_asset(SOUTH, 3, "b"),
    ]
    assert [request.partition_key for request in driver.tick()] == ["b"]
    node.published.append(build_partner_asset(SOUTH, 4, "a"))
    assert [request.partition_key for request in driver.tick()] == ["a"]
    assert driver.tick() == []


def test_unpartitioned_asset_applies_to_every_partition(node: FakeNode) -> None:
    driver = SensorDriver(node, target=[daily])
    node.published = [
        build_partner_asset(NORTH, 1),
        build_partner_asset(SOUTH, 2, "a"),
        build_partner_asset(SOUTH, 3, "b"),
    ]
    assert [request.partition_key for request in driver.tick()] == ["a", "b"]
    node.published[0] = build_partner_asset(NORTH, 4)
    assert [request.partition_key for request in driver.tick()] == ["a", "b"]


def test_run_requests_above_limit_carry_over_to_next_tick(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.dagster_bridge.partners.sensor.REQUESTS_MAX", 2)
    node.published = [build_partner_asset(asset, n, f"p{n}") for asset in (NORTH, SOUTH) for n in range(1, 6)]
    driver = SensorDriver(node, target=[daily])
    assert [len(driver.tick()) for _ in range(4)] == [2, 2, 1, 0]


@pytest.mark.parametrize("cursor", ["", "{", '{"": 3}', "[]", '"\ud800"', "[" * 5_000])
def test_invalid_cursor_is_treated_as_empty(node: FakeNode, cursor: str) -> None:
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    driver = SensorDriver(node)
    driver.cursor = cursor
    assert len(driver.tick()) == 1
    assert driver.tick() == []


def test_legacy_cursor_format_is_accepted(node: FakeNode) -> None:
    driver = SensorDriver(node, target=[daily])
    node.published = [
        build_partner_asset(asset, n, key) for asset in (NORTH, SOUTH) for n, key in ((1, "a"), (2, "b"))
    ]
    seen = hashlib.sha256("\n".join(["01" * 32] * 2).encode()).hexdigest()[:32]
    driver.cursor = json.dumps({"a": seen})
    assert [request.partition_key for request in driver.tick()] == ["b"]


@pytest.mark.slow
def test_cursor_and_requests_for_4000_partitions_fit_mysql_text_column(node: FakeNode) -> None:
    """Dagster keeps them together in a column of type TEXT, which has 65,535 bytes there."""
    seen_versions = {str(date(2010, 1, 1) + timedelta(n)): RNG.randbytes(4).hex() for n in range(4_000)}
    cursor = _encode_cursor(seen_versions)
    assert _decode_cursor(cursor) == seen_versions
    requests = [
        _build_run_request(day, ("57" * 32, "58" * 32), "", digest) for day, digest in seen_versions.items()
    ]
    size = len(cursor) + sum(len(serialize_value(request)) for request in requests[:REQUESTS_MAX])
    # The ids and keys of the runs are there as well.
    assert size + 150 * REQUESTS_MAX < 65_535


def test_unpartitioned_version_of_partitioned_asset_triggers_no_run(node: FakeNode) -> None:
    driver = SensorDriver(node, target=[daily])
    node.published = [
        build_partner_asset(asset, n, key) for asset in (NORTH, SOUTH) for n, key in ((1, ""), (2, "a"))
    ]
    assert [request.partition_key for request in driver.tick()] == ["a"]


def test_removed_partitions_are_dropped_from_cursor(node: FakeNode) -> None:
    driver = SensorDriver(node, target=[daily])
    versions = [
        build_partner_asset(asset, n, key) for asset in (NORTH, SOUTH) for n, key in ((1, "a"), (2, "b"))
    ]
    node.published = versions
    driver.tick()
    node.published = [row for row in versions if row.partition == "b"]
    node.published[0] = build_partner_asset(NORTH, 3, "b")
    driver.tick()
    assert driver.cursor is not None
    assert set(_decode_cursor(driver.cursor)) == {"b"}


def test_sensor_skips_and_keeps_cursor_while_node_is_down(node: FakeNode, tmp_path: Path) -> None:
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    driver = SensorDriver(node)
    driver.tick()
    saved_cursor = driver.cursor
    working_sensor = driver.sensor
    missing_socket = node.home / "elsewhere.sock"
    unreachable_options: tuple[dict[str, Any], ...] = (
        {"home": tmp_path / "none"},
        {"client": NodeClient(missing_socket, "token")},
    )
    for options in unreachable_options:
        driver.sensor = partner_sensor("pooling", watch=[NORTH], target=[pooled], **options)
        assert driver.tick() == []
        assert driver.skipped.startswith("Could not query the node: ")
        assert driver.cursor == saved_cursor
    driver.sensor = working_sensor
    node.published[1] = build_partner_asset(SOUTH, 3)
    assert len(driver.tick()) == 1


def test_sensor_with_exchange_waits_for_published_files(node: FakeNode, tmp_path: Path) -> None:
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    asset_folder = AssetFolder(tmp_path, shared=True)

    def publish(asset: str) -> None:
        path = asset_folder.resolve_path(asset.split("/"), "", "parquet")
        asset_folder.write(path, b"bytes")
        asset_folder.write(get_sidecar_path(path), b"{}")

    driver = SensorDriver(node, exchange=tmp_path)
    publish(NORTH)
    assert driver.tick() == []
    assert driver.skipped == f"Waiting for the first version of {SOUTH}."
    publish(SOUTH)
    assert len(driver.tick()) == 1


def test_rejects_empty_or_unqualified_watch_list(node: FakeNode) -> None:
    with pytest.raises(ConfigError, match="has no assets to watch"):
        partner_sensor("pooling", watch=[], target=[pooled], home=node.home)
    with pytest.raises(ConfigError, match="a partner's asset as MEMBER/PATH"):
        partner_sensor("pooling", watch=["released"], target=[pooled], home=node.home)


def test_new_record_with_same_digest_triggers_run(node: FakeNode) -> None:
    """Of equal generations and digests: another record is another version."""
    node.published = [build_partner_asset(NORTH, 1), build_partner_asset(SOUTH, 2)]
    driver = SensorDriver(node)
    driver.tick()
    node.published[1] = replace(build_partner_asset(SOUTH, 2), actuation="ff" * 32)
    assert len(driver.tick()) == 1
