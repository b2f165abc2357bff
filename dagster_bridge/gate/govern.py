"""Implements `govern(defs)`, which validates options, hashes the code, and adds a permit check before each step."""

from __future__ import annotations

import difflib
import logging
import os
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg

from comity.dagster_bridge.gate.enforceability import iter_engine_assets, iter_uncheckable_assets
from comity.dagster_bridge.gate.gate import Gate, GateOptions
from comity.dagster_bridge.gate.output_stores import (
    PreviewWrites,
    UnboundReads,
    UnboundWrites,
    UnhashedDataOptions,
)
from comity.dagster_bridge.gate.partner_inputs import complete_partner_assets
from comity.dagster_bridge.gate.project_stores import ProjectStores
from comity.dagster_bridge.gate.trial_definitions import (
    IO_MANAGER,
    adapt_for_trial_run,
    rebuild_definitions,
    with_partner_samples,
)
from comity.dagster_bridge.introspection.asset_sources import build_source_loaders, load_asset_sources
from comity.dagster_bridge.introspection.export_detection import collect_export_hints
from comity.dagster_bridge.introspection.gate_facts import GateFacts, write_gate_facts
from comity.dagster_bridge.introspection.internals import (
    get_op_gate,
    install_dbt_hook,
    install_gate,
    install_mapping_hook,
    install_observation_gate,
    install_step_hooks,
    is_step_process,
    iter_executable_assets,
    iter_observable_sources,
    iter_ops,
    remove_gate,
)
from comity.dagster_bridge.introspection.pooling_ops import iter_pooled_asset_ids
from comity.dagster_bridge.introspection.purposes import collect_purposes
from comity.dagster_bridge.introspection.reversibility import VersionedIOManager, collect_reversibility
from comity.dagster_bridge.introspection.run_previews import install_preview_hooks, tag_ops_with_preview
from comity.dagster_bridge.introspection.version_check import check_dagster_compatibility
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode
from comity.node.client.connections import HOME_VARIABLE
from comity.node.client.local_node import EXTERNAL_DOMAIN, LocalNode
from comity.protocol.errors import ConfigError
from comity.steps.evidence.caller import list_calling_files, measure_caller
from comity.steps.evidence.measurement import (
    CodeMeasurement,
    export_distributions_to_env,
    inherit_distributions_from_env,
    measure_context,
)
from comity.steps.evidence.sources import build_source_manifest
from comity.steps.node_access.attesting_client import get_configured_device, with_device_kind
from comity.steps.node_access.launch_tickets import Requester, resolve_requester
from comity.steps.node_access.node_location import NodeLocation, resolve_project_node
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, detect_preview
from comity.steps.project_stores.stored_content import DataLocation
from comity.steps.storage.disk.local_paths import parse_local_path

log = logging.getLogger(__name__)


def govern(  # noqa: PLR0913  # every option is keyword-only and has a default
    definitions: dg.Definitions,
    *,
    home: Path | str | None = None,
    socket: Path | str | None = None,
    token: str = "",
    purpose: str = "",
    credential: str = "",
    requester: Requester | None = None,
    ticket: Path | str | None = None,
    location: str = "",
    revision: str = "",
    code_root: Path | str | None = None,
    wait_max_s: float = 60.0,
    data: Mapping[str, DataLocation] | None = None,
    unbound_reads: UnboundReads = "declared",
    unbound_writes: UnboundWrites = "recorded",
    preview_writes: PreviewWrites = "refuse",
) -> dg.Definitions:
    """Return the definitions with a policy check added before every step, regardless of how a run is launched.

    ```python
    defs = govern(dg.Definitions(assets=[patients, partner_export]), purpose="research")
    ```

    Args:
        definitions: All of the code location's definitions. Their ops are modified in place, so call `govern` last.
        home: The node directory. Defaults to `COMITY_HOME`, a worker's environment variables, or a local node.
        socket: The path to the node's socket, for use if you can't read the node directory. Requires `token`.
        token: The contents of the `tokens/bridge` file in the node directory.
        purpose: The purpose to use if neither the asset nor the run sets `comity/purpose`. Defaults to the node's.
        credential: A preview, or the ID of an automation credential issued to the node's key. Defaults to the node's.
        requester: Signs a launch ticket for each run, so that runs act on behalf of a person or an agent.
        ticket: The path to a signed launch ticket, to use instead of `requester`. Defaults to `COMITY_TICKET`.
        location: The code location's name in the records. Defaults to its name in Dagster.
        revision: The commit that the code comes from, which is included in the records.
        code_root: The directory of Python files to hash as the step's code. Defaults to the caller's top-level package.
        wait_max_s: Seconds to wait for a decision, or for an offline node to record a result. The maximum is 3,600.
        data: A dict that maps asset patterns to `comity/data` locations, as in `{"raw/*": "lake/{partition}.parquet"}`.
        unbound_reads: When a step may use data that can't be verified: `"declared"` (only if the step doesn't load it),
            `"refuse"` (never), or `"allow"` (always, which also skips verifying data loaded by your own IO managers).
        unbound_writes: When a step may write data without a content hash: `"recorded"` (only if a record can state that
            there is no hash), `"refuse"` (never), or `"allow"` (always, even without a record).
        preview_writes: `"allow"` lets previews write with your own IO managers. Use it only with separate stores.

    Raises:
        ConfigError: An argument is invalid, the code or environment can't be measured, or an op can't be governed.
    """
    _check_definitions(definitions)
    _validate_govern_options(socket, token, credential, requester, ticket)
    code, entry = _measure_code(code_root)
    node_location = _resolve_node_location(home, socket, code)
    definitions = _add_partner_inputs(_adapt_for_local_node(definitions, node_location))
    credential, requester = resolve_requester(credential, requester, ticket, node_location)
    options = GateOptions(
        code=code,
        home=node_location,
        socket=Path(socket) if socket is not None else None,
        token=token,
        purpose=collect_purposes(definitions, purpose),
        credential=credential,
        preview=credential if credential.startswith(PREVIEW_PREFIX) else detect_preview(os.environ),
        requester=requester,
        location=location,
        revision=revision,
        wait_max_s=wait_max_s,
        unbound=UnhashedDataOptions(unbound_reads, unbound_writes, preview_writes),
        data=dict(data or {}),
        stores=collect_reversibility(definitions, set(iter_engine_assets(definitions, data or {}))),
        uncheckable=frozenset(iter_uncheckable_assets(definitions, data or {})),
        sources=build_source_loaders(definitions, entry) if entry is not None else {},
        weak_signs=collect_export_hints(definitions),
        definitions=definitions,
        entry=entry,
    )
    return _install_gate(definitions, Gate(options))


def _install_gate(definitions: dg.Definitions, gate: Gate) -> dg.Definitions:
    _install_step_hooks(definitions, gate)
    return _add_copy_sensors(definitions, gate)


def _add_copy_sensors(definitions: dg.Definitions, gate: Gate) -> dg.Definitions:
    """Add the sensors that copy approved versions to partners, unless this process never copies anything."""
    is_non_production = isinstance(gate.options.home, LocalNode) or bool(gate.options.preview)
    if is_non_production or is_step_process() or is_in_test_mode():
        return definitions
    from comity.dagster_bridge.gate.copy_sensor import with_copy_sensors

    return with_copy_sensors(definitions, gate)


def _add_partner_inputs(definitions: dg.Definitions) -> dg.Definitions:
    assets = None if is_in_test_mode() else complete_partner_assets(definitions)
    return (
        definitions
        if assets is None
        else rebuild_definitions(definitions, assets, definitions.resources or {})
    )


def _adapt_for_local_node(definitions: dg.Definitions, node_location: NodeLocation | None) -> dg.Definitions:
    """Adapt the definitions for development on a local node, so that steps read samples of partners' assets.

    If the local node has a policy, step outputs are also redirected to the node's data directory. If the node is not a
    local node, the definitions are returned unchanged.
    """
    if not isinstance(node_location, LocalNode) or is_in_test_mode():
        return definitions
    definitions = with_partner_samples(definitions, node_location, is_isolated=node_location.ruled)
    if not node_location.ruled:
        return definitions
    keys = {output.io_manager_key for op in iter_ops(definitions) for output in op.output_defs} | {IO_MANAGER}
    # Dagster can't replace an IO manager that is defined on the asset itself. The gate refuses steps that write with
    # such an IO manager.
    keys -= {key for assets in iter_executable_assets(definitions) for key in assets.resource_defs}
    return adapt_for_trial_run(
        definitions, dg.FilesystemIOManager(base_dir=str(node_location.data_dir)), EXTERNAL_DOMAIN, keys
    )


def _build_launcher_facts(definitions: dg.Definitions, gate: Gate) -> GateFacts:
    options = gate.options
    # No launcher reads these facts from a step's process.
    sources = load_asset_sources(options.sources, () if is_step_process() else options.sources)
    return GateFacts(
        code=options.code.digest,
        context=with_device_kind(measure_context(options.code)),
        purpose=options.purpose.default,
        credential=options.credential,
        location=options.location,
        revision=options.revision,
        asks_at_step=options.requester is not None,
        stores=dict(sorted(options.stores.items())),
        unseen=tuple(sorted(options.uncheckable)),
        purposes=dict(sorted(options.purpose.by_asset.items())),
        sources=build_source_manifest({name: source.file_lists for name, source in sources.items()}),
        pooled=tuple(sorted(iter_pooled_asset_ids(definitions))),
    )


def _validate_govern_options(
    socket: Path | str | None,
    token: str,
    credential: str,
    requester: Requester | None,
    ticket: Path | str | None,
) -> None:
    if (socket is None) != (not token):
        raise ConfigError(
            "govern() requires `socket` and `token` together. Pass both, or pass only the node directory."
        )
    if requester is not None and ticket is not None:
        raise ConfigError("govern() accepts either `requester` or `ticket`, not both.")
    if credential and (requester is not None or ticket is not None):
        raise ConfigError("govern() cannot combine an automation `credential` with `requester` or `ticket`.")


def _check_definitions(definitions: object) -> None:
    check_dagster_compatibility()
    if not isinstance(definitions, dg.Definitions):
        advice = " With @definitions, call govern() inside the decorated function: return govern(defs)"
        raise ConfigError(
            f"govern() expects dg.Definitions, got {type(definitions).__name__}."
            + (advice if callable(definitions) else "")
        )
    warn_about_misspelled_publish(definitions)


def _install_step_hooks(definitions: dg.Definitions, gate: Gate) -> None:
    """Install the permit check (the gate) on every op, and patch Dagster to call it.

    The gate's settings are also saved in the definitions' metadata, for the run launcher to read. In a notebook, where
    cells are often rerun, any earlier gate on an op is replaced.

    Raises:
        `ConfigError`: if, outside of a notebook, an op is already governed with different options.
    """
    install_step_hooks(ProjectStores())
    install_mapping_hook()
    install_dbt_hook()
    install_preview_hooks()
    for source in iter_observable_sources(definitions):
        install_observation_gate(source, gate)
    for op in iter_ops(definitions):
        if gate.options.code.cells:
            # People rerun a notebook cell after changing an option or another cell.
            remove_gate(op)
        earlier_gate = get_op_gate(op)
        if earlier_gate is None:
            install_gate(op, gate)
        elif not isinstance(earlier_gate, Gate) or earlier_gate.options != gate.options:
            raise ConfigError(
                f"Op {op.name} is already governed with different options. Pass all definitions to a single"
                " govern() call."
            )
        elif earlier_gate is not gate:
            # The most recent call sees all resources.
            earlier_gate.options.sources.update(gate.options.sources)
            earlier_gate.options = replace(earlier_gate.options, definitions=definitions)
    tag_ops_with_preview(definitions, gate.options.preview)
    write_gate_facts(definitions, _build_launcher_facts(definitions, gate))


def _resolve_node_location(
    home: Path | str | None, socket: Path | str | None, code: CodeMeasurement
) -> NodeLocation | None:
    """Determine which node to use. If there is none, the definitions still load, but the first step fails."""
    if socket is not None and home is None:
        # The environment may specify a node directory that contains the list of governed assets.
        home = os.environ.get(HOME_VARIABLE, "") or None
        return Path(parse_local_path("home", home)) if home else None
    return resolve_project_node(home, code.root, notebook=bool(code.cells))


def _measure_code(code_root: Path | str | None) -> tuple[CodeMeasurement, Path | None]:
    """Hash the code that called `govern`, and record the installed packages.

    Returns the measurement and the project's entry-point file, from which Comity later finds each asset's source files.
    The file is `None` if the project has no entry point, or if `comity dev` called `govern` on the project's behalf.
    """
    caller = sys._getframe(2)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    code = measure_caller(caller.f_globals, code_root)
    if code is None:
        raise ConfigError(
            "govern() was not called from a file, so Comity cannot locate your code. Specify its directory"
            " with code_root=..."
        )
    # Do this now instead of at the first step, because packages may be installed or removed after they were imported.
    if not is_step_process():
        export_distributions_to_env()
    elif get_configured_device() is None:
        inherit_distributions_from_env()
    measure_context(code)
    entry = list_calling_files(caller)[-1]
    # A `comity dev` trial run is governed by Comity's own program, whose files are not part of the project's source.
    if entry and entry.is_relative_to(Path(__file__).resolve().parents[1]):
        return code, None
    return code, entry


def warn_about_misspelled_publish(definitions: dg.Definitions) -> None:
    """Warn if an IO manager's `publish` list names an unknown asset that closely resembles an existing asset.

    Other unknown names are ignored, because they may belong to other code locations that share the IO manager.
    """
    names = {"/".join(key.path) for assets in iter_executable_assets(definitions) for key in assets.keys}
    resources: Mapping[str, Any] = definitions.resources or {}
    for manager in resources.values():
        published: list[str] = (
            getattr(manager, "publish", []) if isinstance(manager, VersionedIOManager) else []
        )
        for name in published:
            close_matches = difflib.get_close_matches(name, names.difference(published), n=1)
            if name not in names and "*" not in name and close_matches:
                log.warning(
                    "`publish` lists %s, which is not an asset in this code location. Did you mean %s?",
                    name,
                    close_matches[0],
                )
