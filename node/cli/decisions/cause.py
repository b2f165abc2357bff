"""`comity cause`: the meaning of each code, and who can fix it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import JsonOption, argument
from comity.node.cli.terminal.output import Console, show
from comity.node.client.problems import Refused

if TYPE_CHECKING:
    from comity.node.messages.catalogue import CausePage

app = new_app()


@command(app, "cause", "comity cause owner_silent", "comity cause --json")
def cause(
    code: Annotated[
        str | None,
        argument(
            "CODE", "The code of a cause, a need, a decline or an error. Without it, all codes are listed."
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Explain a code: its meaning, who can fix it, and how.

    The command needs no node and no network. If a code belongs to a policy's own rule, ask the author of the policy,
    or see comity coalition show --full.
    """
    from comity.node.messages.catalogue import near, pages

    if code is None:
        rows = [{"code": name, "families": list(map(plain_page, listed))} for name, listed in pages().items()]
        show(rows, as_json, _say_codes)
        return
    listed = pages().get(code, ())
    if not listed:
        close = ", ".join(near(code))
        raise Refused(
            "not_found",
            f"Comity itself has no code {code!r:.80}",
            404,
            (f"the nearest is {close}; " if close else "")
            + "the codes of a policy's rules are in `comity coalition show --full`",
        )
    value = {"code": code, "families": list(map(plain_page, listed))}

    def say(out: Console) -> None:
        for page in listed:
            _say_page(out, page)

    show(value, as_json, say)


def plain_page(page: CausePage) -> dict[str, Any]:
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
    from comity.node.messages.catalogue import FAMILIES, pages

    for family, what in FAMILIES.items():
        out.print(f"{family}: {what}")
        codes = [c for c, listed in pages().items() if any(page.family == family for page in listed)]
        out.print(f"  {', '.join(codes)}")


def _say_page(out: Console, page: CausePage) -> None:
    from comity.node.messages.catalogue import FAMILIES
    from comity.node.messages.sentences import example_of

    effect = f"; it {page.effect}" if page.effect in ("refuses", "defers") else ""
    out.print(f"{page.code} ({FAMILIES[page.family]}{effect})")
    out.print(f"  {page.meaning}")
    for line in example_of(page):
        out.print(f"    e.g. {line}" if not line.startswith(" ") else f"         {line}")
    out.print(f"  Who can fix it: {page.who}.")
    out.print(f"  {page.how}")
    if page.retryable is not None:
        out.print("  A retry may help." if page.retryable else "  A retry alone does not help.")
    for line in page.commands:
        out.print(f"    {line}")
    if page.related:
        out.print(f"  Related: {', '.join(page.related)}")
