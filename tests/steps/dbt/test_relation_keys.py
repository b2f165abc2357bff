"""Tests the identity of BigQuery and Athena tables, including those that release 50a9b6572 stored under other keys."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from comity.node.client import MaterializationRequest, StartRequest
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import PartitionName, RelationBuild
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from comity.steps.dbt.offline_relations import look_up_relations
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.relations import identify_relation
from study_coalitions import NORTH, back_up_node, build_policy_toml, restore_node, run_study_harness

# The release produced these values from the credentials classes of dbt-athena and dbt-bigquery.
STORED = {
    "athena": ("athena-e256c3d654beafe6c2f4df2c9d0cb14b", "awsdatacatalog"),
    "bigquery": ("shop-prod", "shop-prod"),
}
RELATION = (
    '{"warehouse":"%s://%s","database":"%s","schema":"agency","identifier":"feed","target":"prod","file":""}'
)
BUILD = (
    '{"relation":%s,"model":"model.shop.feed","protections":[{"kind":"rule","description":"its allowlist",'
    '"column":""}],"columns":["id"],"definition":"","other_relations":[]}'
)


def identify_test_relation(adapter, unique_field, region="eu-west-1"):
    profile = SimpleNamespace(type=adapter, unique_field=unique_field, region_name=region)
    node = SimpleNamespace(
        unique_id="model.shop.feed", database=STORED[adapter][1], schema="agency", alias="feed"
    )
    return identify_relation(
        SimpleNamespace(config=SimpleNamespace(credentials=profile, target_name="ci")), node
    )


def record_version(node, asset, build=None):
    response = node.step(asset)
    name = response.outputs[0].asset
    start = node.bridge.start_output(StartRequest(response.intent, name, "", copies=True)).start
    request = MaterializationRequest(response.intent, start, name, "ab" * 32, 1, "text/csv", build=build)
    return bytes.fromhex(node.bridge.record_materialization(request).actuation)


def store_as_released(harness, node, adapter):
    version = record_version(node, "feed")
    node.stop()
    relation = RELATION % (adapter, *STORED[adapter])
    key = "{}://{} {}.agency.feed".format(adapter, *STORED[adapter])
    with closing(sqlite3.connect(NodeDirectory(node.home).node_database)) as store, store:
        row = (key, f"{NORTH}/feed", version, (BUILD % relation).encode())
        store.execute("insert into relations values ('production', ?, ?, ?, 1, ?)", row)
        row = (f"{NORTH}/feed", relation.encode())
        store.execute("insert into version_relations values ('production', ?, '', 1, ?)", row)
    harness.start(node)


def fail():
    raise ConfigError("unavailable")


@pytest.mark.parametrize("adapter", STORED)
def test_table_from_an_earlier_release_is_protected_from_every_target(adapter):
    own_relation = identify_test_relation(adapter, STORED[adapter][0])
    other = identify_test_relation(adapter, "ci")
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], build_policy_toml({"*/**": "internal"}))
        record_version(node, "renamed")
        store_as_released(harness, node, adapter)
        backup = back_up_node(node)

        def list_protections():
            """Check whether another asset is refused the table by the node and by its file, and a preview too."""
            request = RelationsRequest(["renamed"])
            causes = []
            for get_client in (lambda: node.bridge, fail):
                known = replace(look_up_relations(get_client, node.home, request), with_record=["renamed"])
                causes.append(
                    RelationRules(known).find_lost_protection("renamed", "model.shop.new", other, None)
                )
            preview = RelationRules(fetch_relations(node.bridge, replace(request, realm="preview/pr-1")))
            return [bool(cause) for cause in (*causes, preview.find_preview_problem(other))]

        assert list_protections() == [True, True, True]
        (recorded,) = fetch_relations(node.bridge, RelationsRequest(inputs=[PartitionName("feed")])).inputs
        assert (recorded.is_elsewhere(own_relation), recorded.is_protected) == (False, True)

        record_version(
            node, "feed", RelationBuild(own_relation if adapter == "athena" else other, "model.shop.feed")
        )
        assert list_protections() == [False, False, True]
        restore_node(harness, node, backup)
        assert list_protections() == [True, True, True]


def test_athena_table_is_identified_by_its_region():
    table = identify_test_relation("athena", "prod")
    assert table.key == identify_test_relation("athena", "ci").key
    assert not table.is_possibly_same(identify_test_relation("athena", "prod", "us-east-1"))
    stored = msgspec.json.decode(RELATION % ("athena", *STORED["athena"]), type=type(table))
    assert (stored.is_possibly_same(table), stored.is_same(table)) == (True, False)
