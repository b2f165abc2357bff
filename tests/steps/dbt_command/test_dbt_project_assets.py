"""Tests how a plain dbt project's manifest becomes assets, and which exposures suggest an export."""

from pathlib import Path

import pytest

from comity.libraries.export_detection import is_outside_exposure
from comity.protocol.errors import ConfigError
from comity.steps.dbt_command.project import DbtProject


def build_node(unique_id, *parents, attached=None, **config):
    kind, *_, name = unique_id.split(".")
    return unique_id, {
        "resource_type": kind,
        "name": name,
        "source_name": "raw",
        "config": config,
        "depends_on": {"nodes": parents},
        "attached_node": attached,
    }


def build_project(*nodes):
    return DbtProject(
        Path("shop"), {"nodes": dict(nodes), "sources": dict([build_node("source.shop.raw.people")])}
    )


def test_outputs_read_through_ephemeral_models_and_views_list_their_sources():
    project = build_project(
        build_node("model.shop.staged", "source.shop.raw.people", materialized="view"),
        build_node("model.shop.inlined", "model.shop.staged", materialized="ephemeral"),
        build_node(
            "model.shop.feed", "model.shop.inlined", materialized="view", schema="out", group="exports"
        ),
    )
    output = project.build_output_spec("out/feed")
    assert (output.reads, output.has_reader, bool(output.sign)) == (["staged"], False, True)
    assert project.collect_write_evidence("out/feed").view_sources == {
        "out/feed": ["staged"],
        "staged": ["raw/people"],
    }


def test_name_that_stands_for_two_tables_is_refused_only_where_both_matter():
    project = build_project(
        build_node("seed.shop.people", schema="raw"),
        build_node("model.shop.staged", "source.shop.raw.people"),
        build_node("model.shop.twice"),
        build_node("model.package.twice"),
    )
    project.require_distinct_names(["seed.shop.people"])
    project.require_distinct_names(["model.shop.staged"])
    for models in (["seed.shop.people", "model.shop.staged"], ["model.shop.twice"]):
        with pytest.raises(ConfigError):
            project.require_distinct_names(models)


@pytest.mark.parametrize(
    ("parents", "options", "expected"),
    [
        (["model.shop.a"], {}, "model.shop.a"),
        (["model.shop.a", "model.shop.b"], {"attached": "model.shop.b"}, "model.shop.b"),
        (["model.shop.a", "model.shop.b"], {"meta": {"dagster": {"ref": {"name": "b"}}}}, "model.shop.b"),
        (["model.shop.a", "model.shop.b"], {}, ""),
        (["source.shop.raw.people"], {}, ""),
    ],
)
def test_data_test_belongs_to_at_most_one_model(parents, options, expected):
    project = build_project(
        build_node("model.shop.a"),
        build_node("model.shop.b"),
        build_node("test.shop.check", *parents, **options),
    )
    assert project.find_tested_model("test.shop.check") == expected


@pytest.mark.parametrize(
    ("exposure", "expected"),
    [
        ({"name": "weekly_metrics", "type": "dashboard"}, False),
        ({"name": "feedback", "type": "ml"}, False),
        ({"name": "crm", "type": "application"}, True),
        ({"name": "scores", "type": "dashboard", "label": "Vendor scores"}, True),
        ({"name": "scores", "type": "analysis", "config": {"tags": ["external"]}}, True),
    ],
)
def test_exposure_suggests_an_export(exposure, expected):
    assert is_outside_exposure(exposure) == expected
