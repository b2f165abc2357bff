"""The first lines of `comity why ASSET.COLUMN`: whether the column is permitted, and whether the version has it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from comity.node.cli.terminal.output import Console
from comity.node.cli.terminal.words import term
from comity.node.messages.escaping import named
from comity.protocol.spelling import column_as_written

if TYPE_CHECKING:
    from comity.node.client.answers import VoteCause
    from comity.node.client.reason_answers import ReasonIntent, Reasons


def say_column(out: Console, found: Reasons, each: ReasonIntent) -> None:
    """Say whether an asset may have a column. The intent and its decision are narrowed to this asset."""
    decided = each["decision"]
    if decided is None or not decided["outputs"]:
        return
    of_partition = [output for output in decided["outputs"] if output["partition"] == found["partition"]]
    output = (of_partition or decided["outputs"])[0]
    groups = (group for group in each["intent"]["body"]["classes"] if group["asset"] == output["asset"])
    declared = [column_as_written(name) for group in groups for name in group["columns"]]
    alike = (name for name in declared if name.casefold() == found["column"].casefold())
    column = found["column"] if found["column"] in declared else next(alike, found["column"])
    causes = [cause for vote in decided["votes"] for group in vote["classes"] for cause in group["causes"]]
    # A node of an earlier release does not say the classes.
    name, classes = named(column), each.get("classes_withheld")
    is_made = any(row["record"] == found["actuation"] for row in each["work"])
    # Only a record that names the columns of a version says what the table has.
    is_seen = is_made and found.get("column_stored") is not None
    withheld = f"Column {name} is withheld" if is_seen else f"The permit withholds column {name}"
    if classes:
        out.print(f"{withheld}. It has the class {', '.join(classes)}:")
        # This cause names no class.
        uncovered = [one for one in causes if one["code"] == "no_authority"]
        about_class = [one for one in causes if set(classes) & set(_listed(one, "column_classes"))]
        _say_causes(out, about_class, uncovered)
    elif column in declared and column not in output["columns"]:
        out.print(f"{withheld}:")
        # A cause names only as many columns as fit.
        cut = [one for one in causes if one["parameters"].get("columns_more")]
        _say_causes(out, [one for one in causes if column in _listed(one, "columns")], cut)
    elif declared and column not in declared:
        done = "written" if is_seen else "permitted"
        out.print(f"Column {name} is not {done}: neither the definition of the asset nor a policy names it.")
    elif "classes_withheld" not in each and not declared and not output["all_columns"]:
        out.print(f"The node does not say whether column {name} is withheld. Restart it with this release.")
    else:
        about = (
            one
            for one in output["obligations"]
            if str(one["parameters"].get("column")).casefold() == column.casefold()
        )
        obliged = "; ".join(map(term, about))
        out.print(f"Column {name} is permitted" + (f", with an obligation: {obliged}" if obliged else "."))
        if is_seen and found["column_stored"]:
            out.print("  The newest version has it.")
        elif is_seen:
            out.print("  The newest version does not have it: an input lacks it, or the step left it out.")
    if not is_made:
        out.print("  No version counts under this permit, so nobody has checked the table.")
    elif not is_seen:
        out.print("  Comity has not seen the columns of this version.")


def _say_causes(out: Console, causes: Sequence[VoteCause], perhaps: Sequence[VoteCause] = ()) -> None:
    """Say the causes that name a column, or else those that may be about it."""
    for said in dict.fromkeys(map(term, causes or perhaps)):
        out.print(f"  because {said}" if causes else f"  perhaps because {said}")
    if not causes and not perhaps:
        out.print(
            "  No vote in this coalition names it. If another coalition decides on the asset, too, that one has"
            " withheld it: ask without --coalition."
        )


def _listed(cause: VoteCause, parameter: str) -> list[str]:
    return [column_as_written(name) for name in str(cause["parameters"].get(parameter, "")).split(",")]
