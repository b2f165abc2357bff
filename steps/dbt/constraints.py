"""Rejects a dbt model before it is built if withholding or masking a column would violate the model's contract."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.model import Constraint, DbtModel


def require_constraints_met(
    model: DbtModel, columns: Sequence[str], withheld: Collection[str], masked: Collection[str]
) -> None:
    """Raise `UnwritableError` if withholding or masking a column violates a constraint in a dbt model's contract."""
    conflicts: list[str] = []
    for constraint in model.list_constraints():
        covered = [name for name in columns if model.engine.fold_case(name) in constraint.columns]
        nulled = [name for name in covered if name in withheld]
        changed = nulled or [name for name in covered if name in masked]
        if changed and _is_constraint_violated(model, constraint, covered, has_withheld=bool(nulled)):
            action = "withholds" if nulled else "masks"
            names = ", ".join(map(repr, changed))
            conflicts.append(
                f"The permit {action} {names}, which violates the {constraint.kind} constraint in the"
                " model's contract."
            )
    if not conflicts:
        return
    text = " ".join(conflicts)
    if withheld:
        text += " When a model has a contract, withheld columns are built as NULL."
    text += " Remove the constraint, or remove the column from both the model and its contract."
    if model.get_relation() is not None:
        text += (
            f" The existing table {model.name} was left in place, including any protected values that it"
            " contains. Drop it, or fix the contract and rebuild it with --full-refresh."
        )
    raise build_unwritable_error(NOT_ENFORCEABLE, text)


def _is_constraint_violated(
    model: DbtModel, constraint: Constraint, columns: Sequence[str], *, has_withheld: bool
) -> bool:
    if has_withheld and constraint.kind != "check":
        return constraint.kind in ("not_null", "primary_key")
    quoted = [model.engine.quote_identifier(name) for name in columns]
    not_null_condition = " and ".join(f"{name} is not null" for name in quoted)
    nulls = f"where not ({not_null_condition})"
    duplicates = f"where {not_null_condition} group by {', '.join(quoted)} having count(*) > 1"
    violations = {
        "not_null": [nulls],
        "unique": [duplicates],
        "primary_key": [nulls, duplicates],
        "check": [f"where not ({constraint.expression}\n)"],
    }
    # Alias the query, because a check constraint may qualify its columns with the table's name.
    rows = f"{model.subquery} as {model.engine.quote_identifier(model.alias)}"
    return any(
        model.engine.count_rows(f"(select 1 as violation from {rows} {clause} limit 1)")
        for clause in violations.get(constraint.kind, ())
    )
