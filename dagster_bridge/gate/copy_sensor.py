"""The sensor that copies approved versions to partners, and deletes copies that are out of date. `govern` adds it.

The node never touches data, and no step runs at an approval or at the end of a period. So the code location acts.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakValueDictionary

import dagster as dg

from comity.dagster_bridge.gate.gate import Gate
from comity.node.client import NodeError
from comity.protocol.errors import ConfigError
from comity.steps.tables.formats import as_sentence

SENSOR_NAME: Final = "comity_copies"
"""The sensor of the IO manager under the key `io_manager`. That of another IO manager ends with its key."""
COPY_TIME_LIMIT_S: Final = 30.0
"""The time for copies in one look. Dagster allows a minute, and the next look goes on with the other partitions."""
PROBLEMS_LOGGED_MAX: Final = 5
"""Reasons that one look names. `comity release list` has all that the node knows."""

_sensors: Final = WeakValueDictionary[str, dg.SensorDefinition]()
"""Definitions that share an IO manager get the same sensor, because Dagster merges no two with one name."""


def with_copy_sensors(definitions: dg.Definitions, gate: Gate) -> dg.Definitions:
    """The definitions with a running sensor for each IO manager that publishes; the same if there is none."""
    sensors: list[dg.SensorDefinition] = []
    for key, manager in (definitions.resources or {}).items():
        if hasattr(manager, "copy_approved") and manager.publish:
            identity = (key, id(manager), gate.options.home, gate.options.socket, gate.options.token)
            sensors.append(_sensors.setdefault(repr(identity), _build_copy_sensor(key, manager, gate)))
    return dg.Definitions.merge(definitions, dg.Definitions(sensors=sensors)) if sensors else definitions


def _build_copy_sensor(key: str, manager: Any, gate: Gate) -> dg.SensorDefinition:
    def evaluate_tick(context: dg.SensorEvaluationContext) -> dg.SkipReason:
        try:
            copied, problems = manager.process_config_and_initialize().copy_approved(
                gate.get_client(), COPY_TIME_LIMIT_S
            )
        except (NodeError, ConfigError) as exc:
            return dg.SkipReason(f"Nothing was copied: {exc}")
        for problem in problems[:PROBLEMS_LOGGED_MAX]:
            context.log.warning("Comity: %s", problem)
        summary = f"Approved versions copied: {len(copied)}"
        return dg.SkipReason(" ".join([f"{summary}.", *map(as_sentence, problems[:PROBLEMS_LOGGED_MAX])]))

    return dg.SensorDefinition(
        name=SENSOR_NAME if key == "io_manager" else f"{SENSOR_NAME}_{key}",
        evaluation_fn=evaluate_tick,
        default_status=dg.DefaultSensorStatus.RUNNING,
        description=(
            "Copies versions to partners once they are approved (`each_version`) and deletes out-of-date"
            " copies. This sensor never launches runs."
        ),
    )
