"""Tests the policy that is proposed for dbt packages: ambiguous column names, and models named like exports."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from comity.libraries.export_detection import ProjectAsset, get_dbt_package
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.personal_column_names import detect_personal_columns
from comity.node.derived_state.export_entries import UNREVIEWED, is_explicit_export_decision, is_export_entry
from comity.protocol.bodies.governance import AssetRule


def build_model(name: str, parent: str, mentioned: str = "") -> ProjectAsset:
    return ProjectAsset(name, mentioned=mentioned.split(), parents=[parent], traced=True, has_location=True)


def propose_entries(
    folder: Path, tables: Sequence[ProjectAsset], *, is_closed: bool = True
) -> dict[str, AssetRule]:
    sources = {parent for table in tables for parent in table.parents if parent.startswith("crm/")}
    files, _ = generate_policy_files(tables, sources, is_closed=is_closed)
    write_missing_policy_files(folder, files)
    policy = read_policy(folder / "policy.toml").policy
    entries = {table.asset: policy.find_entry(f"t.example/{table.asset}") for table in tables}
    assert {"name", "value"}.isdisjoint(column.name for column in policy.column_classes)
    return {name: entry for name, entry in entries.items() if entry is not None}


@pytest.mark.parametrize("is_closed", [True, False])
def test_name_is_personal_only_in_tables_of_people(tmp_path: Path, *, is_closed: bool) -> None:
    tables = [
        build_model("stg_user_tmp", "crm/user"),
        build_model("stg_user", "stg_user_tmp", "id name email"),
        build_model("stg_agents", "crm/contact_history", "name label"),
        build_model("stg_schedule", "crm/schedule", "id name"),
        build_model("schedule_export", "stg_schedule", "id name"),
    ]

    entries = propose_entries(tmp_path, tables, is_closed=is_closed)

    classified = {name for name, entry in entries.items() if "name" in {c.name for c in entry.column_classes}}
    assert classified == {"stg_user_tmp", "stg_user", "stg_agents"}
    assert entries["stg_user"].data_class == (UNREVIEWED if is_closed else "internal")


@pytest.mark.parametrize("is_closed", [True, False])
def test_value_is_personal_only_in_tables_named_after_pii(tmp_path: Path, *, is_closed: bool) -> None:
    tables = [
        build_model("stg_reach_tmp", "crm/phone_number"),
        build_model("stg_email_addresses", "stg_reach_tmp", "id value"),
        build_model("revenue_by_email", "stg_settings", "id value"),
        build_model("stg_settings", "crm/settings", "id value"),
    ]

    entries = propose_entries(tmp_path, tables, is_closed=is_closed)

    classified = {
        name for name, entry in entries.items() if "value" in {c.name for c in entry.column_classes}
    }
    assert classified == {"stg_reach_tmp", "stg_email_addresses"}


def test_export_of_people_keeps_its_classes_among_many_exports(tmp_path: Path) -> None:
    tables = [build_model(f"exports/feed_{number}", "crm/orders") for number in range(30)]
    tables.append(build_model("exports/customers", "crm/customers", "name"))

    entry = propose_entries(tmp_path, tables)["exports/customers"]

    assert is_export_entry(entry)
    assert "name" in {column.name for column in entry.column_classes}


def test_names_of_orders_and_plans_are_not_personal() -> None:
    assert list(detect_personal_columns("orders", ["name", "billing_first_name"])) == ["billing_first_name"]
    assert not detect_personal_columns("plans", ["nickname", "name"])
    assert list(detect_personal_columns("users", ["nickname"])) == ["nickname"]
    assert list(detect_personal_columns("staff", ["name", "first_name"])) == ["name", "first_name"]


def test_package_model_is_an_export_only_if_the_project_says_so(tmp_path: Path) -> None:
    internal_assets = [
        ProjectAsset("billing_export", package="cloud"),
        ProjectAsset("cloud_export/costs", package="cloud", schema="cloud_export"),
        ProjectAsset("tables", package="cloud", folder="models/external"),
    ]
    exports = [
        ProjectAsset("exports/usage", package="cloud"),
        ProjectAsset("totals", package="cloud", exposures={"vendor_app": True}),
        ProjectAsset("own_export"),
    ]

    entries = propose_entries(tmp_path, [*internal_assets, *exports])

    assert {name for name, entry in entries.items() if is_export_entry(entry)} == {t.asset for t in exports}
    assert all(is_explicit_export_decision(entries[table.asset]) for table in internal_assets)


def test_root_project_is_not_a_package() -> None:
    manifest = {"metadata": {"project_name": "shop"}}

    assert get_dbt_package(manifest, {"package_name": "shop"}) == ""
    assert get_dbt_package(manifest, {"package_name": "cloud"}) == "cloud"
    assert get_dbt_package(None, {}) == ""
