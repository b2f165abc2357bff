"""Implements `comity cause`, which explains what each reason code means and who can fix the problem."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import JsonOption, declare_argument
from comity.node.cli.terminal.output import Console, print_output
from comity.node.client.problems import RequestRefusedError

if TYPE_CHECKING:
    from comity.node.messages.catalog import CatalogEntry

app = create_command_group()


@register_command(app, "cause", "comity cause owner_silent", "comity cause --json")
def cause(
    code: Annotated[
        str | None,
        declare_argument(
            "CODE",
            "The code to explain, such as owner_silent. It can come from a decision, an unmet requirement,"
            " a declined vote request, or an error. If omitted, all codes are listed.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Explain what a reason code means, who can fix the problem, and how.

    This command works offline and does not need a node. It explains only Comity's built-in codes. For a
    custom code that a policy rule defines, ask the policy's author or run `comity coalition show --full`.
    """
    from comity.node.messages.catalog import load_catalog, suggest_similar_codes

    if code is None:
        rows = [
            {"code": name, "families": list(map(convert_catalog_entry_to_json, code_pages))}
            for name, code_pages in load_catalog().items()
        ]
        print_output(rows, as_json, _print_all_codes)
        return
    code_pages = load_catalog().get(code, ())
    if not code_pages:
        suggestions = " or ".join(suggest_similar_codes(code))
        raise RequestRefusedError(
            "not_found",
            f"{code!r:.80} is not a built-in Comity code.",
            404,
            (f"Did you mean {suggestions}? " if suggestions else "")
            + "To see the codes defined by a policy's rules, run `comity coalition show --full`.",
        )
    value = {"code": code, "families": list(map(convert_catalog_entry_to_json, code_pages))}

    def print_explanations(out: Console) -> None:
        for page in code_pages:
            _print_code_explanation(out, page)

    print_output(value, as_json, print_explanations)


def convert_catalog_entry_to_json(page: CatalogEntry) -> dict[str, Any]:
    """Convert the explanation of a reason code to a dictionary for `--json` output."""
    return {
        "family": page.family,
        "effect": page.effect,
        "retryable": page.retryable,
        "meaning": page.meaning,
        "who": page.who,
        "how": page.how,
        "commands": list(page.commands),
        "related": list(page.related),
    }


def _print_all_codes(out: Console) -> None:
    from comity.node.messages.catalog import FAMILIES, load_catalog

    for family, description in FAMILIES.items():
        out.print(f"{family}: {description}")
        codes = [
            c for c, code_pages in load_catalog().items() if any(page.family == family for page in code_pages)
        ]
        out.print(f"  {', '.join(codes)}")


def _print_code_explanation(out: Console, page: CatalogEntry) -> None:
    from comity.node.messages.catalog import FAMILIES
    from comity.node.messages.reason_text import format_example_lines

    effect = f"; {page.effect} the step" if page.effect in ("refuses", "defers") else ""
    out.print(f"{page.code} ({FAMILIES[page.family]}{effect})")
    out.print(f"  {page.meaning}")
    for line in format_example_lines(page):
        out.print(f"    e.g. {line}" if not line.startswith(" ") else f"         {line}")
    out.print(f"  Who can fix it: {page.who}.")
    out.print(f"  {page.how}")
    if page.retryable is not None:
        out.print("  Retrying may help." if page.retryable else "  Retrying alone will not help.")
    for line in page.commands:
        out.print(f"    {line}")
    if page.related:
        out.print(f"  Related: {', '.join(page.related)}")
