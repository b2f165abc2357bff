"""Filters and pages the `list` commands (`--asset`, `--before`, `--limit`), and says which entries are left out."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.options import ListOptions
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings
from comity.node.cli.terminal.time_options import parse_time_option
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.list_filters import ListFilter, ListPage
    from comity.node.client.node_client import ListName

_CURSOR: Final = re.compile(r"[0-9]{9,}(-[0-9a-f]+)?(,.*)?")
_STATES_BY_LABEL: Final = {
    "active": "in force",
    "not yet valid": "not yet",
    "committed": "promoted",
    "rolled back": "rolled_back",
}
"""The API value for each status that lists display under a different name. `--outcome` accepts both."""
REQUESTS_MAX: Final = 50
"""Requests for one page, if few entries match: 100,000 records that are looked through, in some seconds."""


def build_list_filter(at: ListOptions) -> ListFilter:
    """The entries that a command was asked for."""
    from comity.node.client.list_filters import ListFilter

    return ListFilter(
        since=parse_time_option("--since", at.since),
        before=at.before
        if _CURSOR.fullmatch(at.before)
        else str(parse_time_option("--before", at.before) or ""),
        asset=at.asset,
        data_class=at.data_class,
        outcome=_STATES_BY_LABEL.get(at.outcome, at.outcome),
        person=at.person,
        member=at.member,
        limit=at.limit,
    )


def resolve_asset_pattern(at: ListOptions) -> str:
    """The pattern of whole asset ids that a list was asked for; empty for all assets."""
    if not at.asset:
        return ""

    signing = at.load_signing_context()
    return qualify_asset_pattern(
        at.asset,
        member=signing.read_config().member,
        domains=signing.read_member_domains(),
        of_everybody=True,
    )


def fetch_page(at: ListOptions, name: ListName) -> ListPage:
    """The entries of a list that a command was asked for, at most one page."""
    selection = build_list_filter(at)
    reader = at.load_signing_context().create_reader_client()
    page = reader.get_list_page(name, selection)
    for _ in range(REQUESTS_MAX):
        # The node looks through a part of its records at a time, so that votes do not wait.
        if page.rows or not page.next:
            break
        page = reader.get_list_page(name, replace(selection, before=page.next))
    if not page.rows:
        print_warnings(_check_filter_names(at, name, selection), strict=False)
    return page


def _check_filter_names(at: ListOptions, name: ListName, selection: ListFilter) -> list[str]:
    """Warnings about options that match no entry because nothing here has that name."""
    if selection == replace(selection, asset="", data_class="", person="", member=""):
        return []
    from comity.attestation.policy.releases import is_class_within
    from comity.node.signing.known_names import list_unknown_person_warnings, load_known_names

    signing, warnings = at.load_signing_context(), list[str]()
    known = load_known_names(signing)
    if known is None:
        return warnings
    if selection.member and selection.member not in known.domains:
        warnings += known.list_asset_warnings((f"{selection.member}/**",))
    if selection.asset:
        warnings += known.list_asset_warnings((resolve_asset_pattern(at),))
    if name == "credentials":
        warnings += known.list_class_warnings(filter(None, (selection.data_class,)))
    elif selection.data_class and not any(
        is_class_within(kind, selection.data_class) for kind in known.data_classes
    ):
        warnings += known.list_data_class_warnings((selection.data_class,))
    return warnings + list_unknown_person_warnings(signing, selection.person)


def show_list(page: ListPage, at: ListOptions, print_text: Callable[[Console], None]) -> None:
    """Print a list, and say which entries are not in it."""
    print_output(page.rows, at.as_json, print_text)
    print_list_footer(page, at)


def print_list_footer(page: ListPage, at: ListOptions) -> None:
    """Say in one line how many entries were left out. With `--json` the error output says it.

    If the options match no entry, the line repeats them, so that nobody takes the list for empty.
    """
    from comity.node.client.list_filters import REMAINING_COUNT_MAX

    if page.next:
        entries = {
            0: "Older entries are",
            1: "1 older entry is",
            REMAINING_COUNT_MAX + 1: f"More than {REMAINING_COUNT_MAX:,} older entries are",
        }.get(page.left_out, f"{page.left_out:,} older entries are")
        sys.stdout.flush()
        (sys.stderr if at.as_json else sys.stdout).write(
            f"{entries} not shown. For the next page, use --before {page.next}. To filter the list, use"
            " --since, --asset, --class, --outcome, --person, or --member.\n"
        )
    elif not page.rows and not at.as_json and (filters := _format_filter_options(at)):
        Console().print(f"The list is filtered by {' '.join(filters)}.")


def _format_filter_options(at: ListOptions) -> list[str]:
    """The options that choose entries, as somebody would type them."""
    options = {
        "--since": at.since,
        "--before": at.before,
        "--asset": at.asset,
        "--class": at.data_class,
        "--outcome": at.outcome,
        "--person": at.person,
        "--member": at.member,
    }
    return [f"{name} {shlex.quote(value)}" for name, value in options.items() if value]


def show_page_as_table(
    page: ListPage,
    at: ListOptions,
    columns: Sequence[str],
    format_row: Callable[[Any], Sequence[object]],
    empty_message: str,
) -> None:
    """Print a list: as JSON, or as a table with a row for each entry."""
    show_list(page, at, lambda out: print_table(out, columns, map(format_row, page.rows), empty_message))
