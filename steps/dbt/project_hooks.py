"""Stops a dbt command whose `on-run-start` or `on-run-end` hook would write protected data to a file.

dbt runs these hooks whichever models are selected, and even if a model fails. A hook could therefore send a stored
export after a list has excluded someone, or after the policy has withdrawn a column.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from comity.node.client import CodedReason, NodeClient, NodeError
from comity.node.client.export_schemas import DirectWriteRequest
from comity.protocol.errors import ConfigError
from comity.steps.dbt.file_writes import find_project_hook_writes, find_writing_hooks
from comity.steps.lifecycle.direct_write_messages import explain_project_hook
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.lifecycle.permit_requests import require_unenforced_step
from comity.steps.node_access.node_location import NodeLocation


def check_project_hooks(
    step: str,
    manifest: Any,
    names: Mapping[str, str],
    get_client: Callable[[], NodeClient],
    home: NodeLocation | None,
) -> list[CodedReason]:
    """Check the tables that a project's hooks write to files, and return the refusals that audit mode predicts.

    `names` has the asset name of every table in the project, keyed by dbt's unique ID.

    Raises:
        `StepError`: if one of those tables is an export, or has personal columns and is internal only by default. Also
            raised if a policy may cover one, and the node can't be queried.
    """
    hooks = find_writing_hooks(manifest)
    if not hooks:
        return []
    tables = {**manifest["sources"], **manifest["nodes"]}
    hook_manifest = {"nodes": hooks, "macros": manifest.get("macros", {})}
    refused: list[CodedReason] = []
    predicted: list[CodedReason] = []
    for key, name in sorted(names.items()):
        writes = list(find_project_hook_writes(hook_manifest, tables[key]))
        if not writes:
            continue
        try:
            found = get_client().check_direct_write(DirectWriteRequest(name, [], [], sent_with=[name]))
        except (NodeError, ConfigError) as exc:
            require_unenforced_step(step, exc, home, [name], [])
            continue
        if found.export or found.columns:
            causes = refused if found.is_enforced else predicted
            causes.append(explain_project_hook(writes, found))
    if refused:
        raise WriteRefused("\n\n".join(cause.message for cause in refused), refused)
    return predicted
