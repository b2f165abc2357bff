"""`comity cause`: the meaning of each code, and who can fix it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import JsonOption, argument
from comity.node.cli.terminal.output import Console, show
from comity.node.client.problems import RequestRefusedError

if TYPE_CHECKING:
    from comity.node.messages.catalog import CatalogEntry

app = new_app()


@command(app, "cause", "comity cause owner_silent", "comity cause --json")
def cause(
    code: Annotated[
        str | None,
        argument(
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
    from comity.node.messages.catalog import near, pages

    if code is None:
        rows = [{"code": name, "families": list(map(plain_page, listed))} for name, listed in pages().items()]
        show(rows, as_json, _say_codes)
        return
    listed = pages().get(code, ())
    if not listed:
        close = " or ".join(near(code))
        raise RequestRefusedError(
            "not_found",
            f"{code!r:.80} is not a built-in Comity code.",
            404,
            (f"Did you mean {close}? " if close else "")
            + "To see the codes defined by a policy's rules, run `comity coalition show --full`.",
        )
    value = {"code": code, "families": list(map(plain_page, listed))}

    def say(out: Console) -> None:
        for page in listed:
            _say_page(out, page)

    show(value, as_json, say)


def plain_page(page: CatalogEntry) -> dict[str, Any]:
    """The texts of a code, for `--json`."""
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


def _say_codes(out: Console) -> None:
    from comity.node.messages.catalog import FAMILIES, pages

    for family, what in FAMILIES.items():
        out.print(f"{family}: {what}")
        codes = [c for c, listed in pages().items() if any(page.family == family for page in listed)]
        out.print(f"  {', '.join(codes)}")


def _say_page(out: Console, page: CatalogEntry) -> None:
    from comity.node.messages.catalog import FAMILIES
    from comity.node.messages.reason_text import example_of

    effect = f"; {page.effect} the step" if page.effect in ("refuses", "defers") else ""
    out.print(f"{page.code} ({FAMILIES[page.family]}{effect})")
    out.print(f"  {page.meaning}")
    for line in example_of(page):
        out.print(f"    e.g. {line}" if not line.startswith(" ") else f"         {line}")
    out.print(f"  Who can fix it: {page.who}.")
    out.print(f"  {page.how}")
    if page.retryable is not None:
        out.print("  Retrying may help." if page.retryable else "  Retrying alone will not help.")
    for line in page.commands:
        out.print(f"    {line}")
    if page.related:
        out.print(f"  Related: {', '.join(page.related)}")
