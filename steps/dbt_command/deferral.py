"""Reads what a dbt command defers to, and has a local node, which has no records of production, adopt those tables."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.node.client import NodeError
from comity.node.client.local_node import LOCAL_ENVIRONMENT, LocalNode
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import PartitionName, Relation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.internals import get_task_adapter
from comity.steps.dbt.relations import identify_relation
from comity.steps.dbt_command.decision import CommandOptions
from comity.steps.dbt_command.parsing import DEFER_OPTION
from comity.steps.dbt_command.stored_project import adopt
from comity.steps.dbt_command.task import DbtTask
from comity.steps.node_access.node_location import create_node_client

_PRODUCTION_TARGETS: Final = ("prod", "prd", "production")


class DbtDeferral:
    """The settings with which one of dbt's tasks defers to, or clones, the tables in another manifest."""

    def __init__(self, task: Any) -> None:
        self._task = task
        self.is_enabled = bool(getattr(task.args, "DEFER", False))
        self.is_full_refresh = bool(getattr(task.args, "FULL_REFRESH", False))

    @cached_property
    def relations(self) -> list[Relation]:
        """The tables in the other manifest."""
        self._task.defer_to_manifest()
        adapter = get_task_adapter(self._task)
        stand_ins = (getattr(node, "defer_relation", None) for node in self._task.manifest.nodes.values())
        return [identify_relation(adapter, stand_in) for stand_in in stand_ins if stand_in]

    def find_production_sign(self, destinations: Iterable[Relation]) -> str:
        """Explain why the task's target seems to be production, or return an empty string."""
        flags = self._task.args
        config = self._task.config
        profiles = import_module("dbt.config.profile").read_profile(flags.PROFILES_DIR)
        has_other_targets = len(profiles[config.profile_name]["outputs"]) > 1
        if has_other_targets and config.target_name.lower() in _PRODUCTION_TARGETS:
            return f"the target is named {config.target_name}"
        for destination in destinations if self.is_enabled else ():
            if any(map(destination.is_same, self.relations)):
                return f"{destination.name} is one of the tables in the --state manifest"
        return ""

    def list_options(self) -> list[str]:
        """List the options with which another dbt process resolves each model to the same table."""
        flags = self._task.args
        config = self._task.config
        state = self._task.previous_defer_state or self._task.previous_state
        return [
            f"--profiles-dir={Path(flags.PROFILES_DIR).resolve()}",
            f"--profile={config.profile_name}",
            f"--target={config.target_name}",
            f"--vars={json.dumps(flags.VARS, default=str)}",
            f"{DEFER_OPTION}{(state.project_root / state.state_path).resolve()}",
            *(["--favor-state"] if flags.FAVOR_STATE else []),
        ]


def require_development_target(task: DbtTask, deferral: DbtDeferral, options: CommandOptions) -> None:
    """Raise `ConfigError` if a local node, which doesn't know production's tables, seems about to replace them."""
    if not (isinstance(options.node, LocalNode) and options.node.ruled and task.relations):
        return
    if sign := deferral.find_production_sign(task.relations.values()):
        raise ConfigError(
            f"A local node enforces unpublished rules, so it must not build production, but {sign}. Pass a"
            " development --target, or unset COMITY_LOCAL."
        )


def adopt_deferred_inputs(task: DbtTask, deferral: DbtDeferral, options: CommandOptions) -> None:
    """Record the current content of each input. Its columns get their classes from the policy and the project's SQL.

    Raises:
        `ConfigError`: if the node fails, or a deferred table has a record but can't be adopted again.
    """
    if not (isinstance(options.node, LocalNode) and options.node.ruled and deferral.is_enabled):
        return
    project = task.project
    outputs = project.list_names(task.relations)
    inputs = sorted({parent for name in outputs for parent in project.parents[name]}.difference(outputs))
    if not (inputs and deferral.relations):
        return
    selection = {
        "home": str(options.node.home),
        "select": ",".join(inputs),
        "purpose": options.purpose,
        "dbt": str(project.root),
        "dbt_options": deferral.list_options(),
        "is_deferred": True,
    }
    try:
        client = create_node_client(options.node)
        report = adopt(selection, lambda _: None)
        known = fetch_relations(
            client, RelationsRequest(inputs=list(map(PartitionName, inputs)), realm=LOCAL_ENVIRONMENT)
        )
    except NodeError as exc:
        raise ConfigError(f"Cannot adopt the deferred inputs: {exc}") from exc
    for entry in report["adopted"]:
        log_to_dbt(f"The local node has adopted {entry['asset']}.", logging.INFO)
    skipped = {unescape_asset_names(entry["asset"]): entry["why"] for entry in report["left_out"]}
    for name, reason in skipped.items():
        log_to_dbt(f"The local node cannot adopt {name}: {reason}")
    # The decision refuses an input without a record, and each model compares a table that its record doesn't name.
    for recorded in known.inputs:
        name = unescape_asset_names(recorded.asset)
        is_deferred = recorded.relation and any(map(recorded.relation.is_same, deferral.relations))
        if name in skipped and is_deferred and not project.is_view(recorded.asset):
            raise ConfigError(f"The local node's record of {name} is out of date. Select that model too.")
