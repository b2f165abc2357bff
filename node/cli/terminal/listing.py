"""Applies filtering and pagination (`--asset`, `--before`, `--limit`, and so on) to the CLI's `list` commands."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.invocation import read_own_member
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
_MEMBER_SIGNED_LISTS: Final = ("releases", "transitions")
"""The lists in which `--person` also matches an organization that signed an entry with its own key."""
_TRANSITION_SIGNER_WARNING: Final = (
    "Transitions are signed with an organization's key and don't record who used that key, so --person can't"
    " match a person or agent. To list one organization's transitions, use --member DOMAIN."
)
REQUESTS_MAX: Final = 50
"""The maximum number of follow-up requests for one page when few entries match. This many requests scan 100,000
records, which takes a few seconds.
"""


def build_list_filter(at: ListOptions) -> ListFilter:
    """Convert a list command's options to the filter that is sent to the node."""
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
    """Expand `--asset` to a pattern over fully qualified asset IDs, or return an empty string if it is not set."""
    if not at.asset:
        return ""

    signing = at.load_signing_context()
    return qualify_asset_pattern(
        at.asset,
        member=read_own_member(signing),
        domains=signing.read_member_domains(),
        of_everybody=True,
    )


def fetch_page(at: ListOptions, name: ListName) -> ListPage:
    """Fetch one page of the list `name` from the node, filtered by the command's options."""
    selection = build_list_filter(at)
    reader = at.load_signing_context().create_reader_client()
    page = reader.get_list_page(name, selection)
    for _ in range(REQUESTS_MAX):
        # The node scans only some of its records per request so that it doesn't delay votes. A page can therefore be
        # empty even though more entries match.
        if page.rows or not page.next:
            break
        page = reader.get_list_page(name, replace(selection, before=page.next))
    if not page.rows:
        print_warnings(_check_filter_names(at, name, selection), strict=False)
    return page


def _check_filter_names(at: ListOptions, name: ListName, selection: ListFilter) -> list[str]:
    """Return a warning for each list filter that refers to an unknown member, asset, class, or person."""
    if selection == replace(selection, asset="", data_class="", person="", member=""):
        return []
    from comity.attestation.policy.releases import is_class_within
    from comity.node.signing.known_names import list_unknown_person_warnings, load_known_names

    signing = at.load_signing_context()
    warnings = list[str]()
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
    if name in _MEMBER_SIGNED_LISTS and selection.person in known.domains:
        return warnings
    if name == "transitions" and selection.person:
        return [*warnings, _TRANSITION_SIGNER_WARNING]
    return warnings + list_unknown_person_warnings(signing, selection.person)


def show_list(page: ListPage, at: ListOptions, print_text: Callable[[Console], None]) -> None:
    """Print one page of a list, followed by a line that reports any omitted entries."""
    print_output(page.rows, at.as_json, print_text)
    print_list_footer(page, at)


def print_list_footer(page: ListPage, at: ListOptions) -> None:
    """Print the footer of a paginated list: how many older entries were omitted, and how to get them.

    With `--json`, the footer goes to stderr. If the page is empty, the footer shows the active filters instead, so that
    the user doesn't conclude that the whole list is empty.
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
    """Return the list filters that are set, formatted as shell-quoted command-line options."""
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
    """Print one page of a list, either as JSON or as a table with one row per entry."""
    show_list(page, at, lambda out: print_table(out, columns, map(format_row, page.rows), empty_message))
