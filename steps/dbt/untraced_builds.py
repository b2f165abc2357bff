"""Keeps a dbt model from retaining rows whose classes were never determined.

Some classes show only in the built table, for example if the SQL can't be parsed. If such a build is interrupted, no
permit or record has them. The node is therefore told before the build starts, and remembers it until the next record.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable
from typing import Any, Final

import msgspec

from comity.node.client import CodedReason
from comity.node.client.relation_schemas import InputRelation, UnrecordedBuilds, UntracedBuild
from comity.protocol.serialization.identifiers import sha256
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_variables import read_model_variables
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.tables.formats import UnwritableError

_UNKNOWN_CLASSES: Final = (
    "The table may have rows from an earlier build that has no record. That build ended before Comity could"
    " determine their classes, and the model's code or variables have changed since."
)
_KEEP_ROWS: Final = (
    "To keep them instead, classify their columns in the policy, and build the model once with"
    " `comity dbt --unbound-reads allow build` or govern(defs, unbound_reads='allow')."
)


def describe_untraced_build(
    model: DbtModel, manifest: Any, *, is_traced: bool, inputs: Iterable[str]
) -> UntracedBuild | None:
    """Describe a build that is about to start, or return `None` if its permit already has all of its classes.

    `inputs` has the nodes that the model's values will be compared with after the build.
    """
    compared = sorted(inputs)
    if model.materialized == "view" or (is_traced and not compared):
        return None
    if is_traced:
        return UntracedBuild(secrets.token_hex(8), inputs=compared)
    return UntracedBuild(secrets.token_hex(8), _hash(model.sql), _hash_settings(model, manifest), compared)


def describe_failed_build(model: DbtModel, recorded: InputRelation | None) -> UntracedBuild | None:
    """Describe what a failed build has left in its table, or return `None` if it isn't known to have changed."""
    content = hash_model_table(model) if recorded and recorded.digest else None
    if content is None or recorded is None or content.digest == recorded.digest:
        return None
    return UntracedBuild(secrets.token_hex(8), left_digest=content.digest)


def require_known_classes(
    model: DbtModel, manifest: Any, builds: UnrecordedBuilds, readable: Collection[str]
) -> None:
    """Raise `UnwritableError` unless the checks after this build will find all that the earlier ones would have.

    `readable` has the nodes that the model's values can be compared with.
    """
    for build in builds.untraced:
        is_repeated = not builds.has_other_code and build.settings == _hash_settings(model, manifest)
        is_traceable = not build.query or is_repeated or build.query == _hash(model.sql)
        if not is_traceable or not set(build.inputs).issubset(readable):
            raise build_unknown_classes_error(model, _UNKNOWN_CLASSES)


def build_unknown_classes_error(model: DbtModel, problem: str) -> UnwritableError:
    """Refuse a model because of the rows that it would retain, and explain how to discard or keep them."""
    can_refresh = model.materialized == "incremental" and model.node.config.full_refresh is not False
    discard = "build the model with --full-refresh" if can_refresh else "drop the table"
    message = f"{problem} To discard the table's rows, {discard}. {_KEEP_ROWS}"
    return UnwritableError(CodedReason("columns_undeclared", message=message))


def _hash_settings(model: DbtModel, manifest: Any) -> str:
    """Hash what can make the same code compile to a different query, apart from the time and the data."""
    variables = read_model_variables(manifest, [model.id]) if manifest is not None else {}
    is_incremental = model.materialized == "incremental" and model.will_add_to_existing_table()
    return _hash([model.adapter.config.cli_vars, variables, is_incremental])


def _hash(value: object) -> str:
    return sha256(msgspec.json.encode(value, enc_hook=str, order="deterministic")).hex()
