"""Receives OpenLineage events and validates them against the official client and Comity's facet schema."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import jsonschema
from openlineage.client import event_v2 as openlineage_events
from openlineage.client import facet_v2 as facets
from openlineage.client.serde import Serde

from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from http_receiver import Receiver

SCHEMA = json.loads((Path(__file__).parents[2] / "docs/governance-facet.schema.json").read_text())
FACETS = {
    "errorMessage": facets.error_message_run.ErrorMessageRunFacet,
    "processing_engine": facets.processing_engine_run.ProcessingEngineRunFacet,
    "version": facets.dataset_version_dataset.DatasetVersionDatasetFacet,
    "schema": facets.schema_dataset.SchemaDatasetFacet,
    "symlinks": facets.symlinks_dataset.SymlinksDatasetFacet,
}


def configure_openlineage(home: NodeDirectory, url: str, token: str = "") -> None:
    config = replace(read_config(home.config), openlineage_url=url)
    if token:
        (home.path / "token").touch(0o600)
        (home.path / "token").write_text(f"{token}\n")
        config = replace(config, openlineage_token_file="token")
    write_config(home.config, config, replace=True)


def validate_event(event: Any) -> Any:
    """Assert that the official OpenLineage client can rebuild `event` and its facets, and return `event`."""
    built = openlineage_events.RunEvent(
        eventType=openlineage_events.RunState(event["eventType"]),
        eventTime=event["eventTime"],
        producer=event["producer"],
        run=openlineage_events.Run(**event["run"]),
        job=openlineage_events.Job(**event["job"]),
        inputs=[openlineage_events.InputDataset(**dataset) for dataset in event["inputs"]],
        outputs=[openlineage_events.OutputDataset(**dataset) for dataset in event["outputs"]],
    )
    assert Serde.to_dict(built).keys() == event.keys()
    assert _strip_schema_version(built.schemaURL) == _strip_schema_version(event["schemaURL"])
    for facet_owner in (event["run"], *event["outputs"]):
        for name, facet in facet_owner.get("facets", {}).items():
            if name == "comity_governance":
                jsonschema.validate(facet, {**SCHEMA, "additionalProperties": False})
                continue
            fields = {key: value for key, value in facet.items() if not key.startswith("_")}
            official_facet = FACETS[name](**fields, producer=facet["_producer"])
            assert _strip_schema_version(official_facet._schemaURL) == _strip_schema_version(
                facet["_schemaURL"]
            )
    # DataHub fails without this facet and the field types, and Marquez fails on namespaces that don't match this
    # pattern.
    assert "processing_engine" in event["run"]["facets"]
    for entity in (event["job"], *event["inputs"], *event["outputs"]):
        assert re.fullmatch(r"[a-zA-Z:;=/0-9_.-]{1,1024}", entity["namespace"])
        assert all(field["type"] for field in entity.get("facets", {}).get("schema", {}).get("fields", ()))
    return event


def _strip_schema_version(url: str) -> list[str]:
    """Return the parts of a schema URL without the version, because a newer client may use a newer schema."""
    return [part for part in url.split("/") if not part[:1].isdigit()]


async def receive_events(endpoint: Receiver, count: int) -> list[Any]:
    return [validate_event(await endpoint.receive_json()) for _ in range(count)]


def summarize_events(events: list[Any]) -> list[str]:
    return [f"{event['eventType']} {event['job']['name']}" for event in events]


def list_dataset_names(datasets: list[Any]) -> list[tuple[str, str]]:
    return [(dataset["namespace"], dataset["name"]) for dataset in datasets]


def get_governance_facet(event: Any) -> Any:
    return event["run"]["facets"]["comity_governance"]
