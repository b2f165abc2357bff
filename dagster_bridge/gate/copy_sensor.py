"""A Dagster sensor that copies approved versions to partners and deletes outdated copies.

`govern` adds the sensor. A sensor is needed because the node never touches data, and no step is running when an
approval arrives or a copy becomes outdated.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakValueDictionary

import dagster as dg

from comity.dagster_bridge.gate.gate import Gate
from comity.node.client import NodeError, RoleForbiddenError
from comity.protocol.errors import ConfigError
from comity.steps.tables.formats import as_sentence

SENSOR_NAME: Final = "comity_copies"
"""The name of the sensor for the IO manager with the key `io_manager`. For any other IO manager, the key is appended to
this name.
"""
COPY_TIME_LIMIT_S: Final = 30.0
"""The time that one tick may spend copying. Dagster allows a minute per tick, and the next tick continues with the
remaining partitions.
"""
PROBLEMS_LOGGED_MAX: Final = 5
"""The maximum number of problems that one tick logs. `comity release list` shows all problems that the node knows of.
"""

_sensors: Final = WeakValueDictionary[str, dg.SensorDefinition]()
"""Definitions that share an IO manager get the same sensor object, because Dagster can't merge two different sensors
that have the same name.
"""


def with_copy_sensors(definitions: dg.Definitions, gate: Gate) -> dg.Definitions:
    """Return the definitions with a running copy sensor added for each IO manager that publishes assets.

    If no IO manager publishes anything, the definitions are returned unchanged.
    """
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
        except RoleForbiddenError as exc:
            # Waiting won't fix this, and a skipped tick would hide that out-of-date copies aren't being deleted.
            raise dg.Failure(
                "This code server may not copy or delete partners' copies. Trust it as a separate workload"
                " instead of as a launcher (see docs/node-reference.md#trust-the-dagster-daemon-as-a-launcher)."
            ) from exc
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
