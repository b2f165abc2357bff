"""Tells the operator which of the node's other coalitions have deliveries that an audit report doesn't cover.

The result is only printed. It must never be written to the report, whose readers may not know about those coalitions.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from itertools import chain, count
from pathlib import Path
from typing import Final, TypedDict

from comity.attestation.state_machines.releases import RELEASED_TO, is_fetch_permission_only
from comity.node.audit.row_filter import ReportQuery
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.output import Console
from comity.node.client.coalition_choice import get_coalition_label
from comity.node.coalition.memberships import list_all_coalitions
from comity.node.messages.escaping import quote_for_shell
from comity.node.signing.context import SigningContext
from comity.node.store.history import open_history
from comity.protocol.errors import ComityError
from comity.protocol.serialization.toml_values import format_utc_timestamp

DIRECTORY_SUFFIX_CHARS_MAX: Final = 40
"""The maximum length of the coalition's name in the suggested `--out` directory."""


class OtherReport(TypedDict):
    """Another coalition, and the command that generates its report."""

    coalition: str
    name: str
    deliveries: int | None
    """The number of deliveries in the period, regardless of filters. `None` if the records can't be read."""
    problem: str
    command: str


def list_report_options(
    query: ReportQuery, assets: Sequence[str], home: Path | None, *, with_bundles: bool
) -> list[str]:
    """Return the `comity audit` arguments that select the same period and rows. `assets` are the patterns as typed."""
    options = {
        "--home": [str(home)] if home else [],
        "--since": [format_utc_timestamp(query.since)] if query.since else [],
        "--until": [format_utc_timestamp(query.before - 1)],
        "--template": [query.template] if query.template else [],
        "--class": query.classes,
        "--asset": assets,
        "--purpose": query.purposes,
        "--person": query.people,
        "--agent": query.agents,
        "--partner": query.partners,
        "--outcome": query.outcomes,
    }
    flags = {"--names": query.names, "--no-bundles": not with_bundles}
    arguments = [part for name, values in options.items() for value in values for part in (name, value)]
    return [*arguments, *(name for name, is_set in flags.items() if is_set)]


def find_other_reports(
    signing: SigningContext, query: ReportQuery, options: Sequence[str], out: Path
) -> list[OtherReport]:
    """Return the other coalitions, including former ones, that have deliveries in the period or can't be read."""
    if not signing.home.has_multiple_coalitions:
        return []
    config = signing.read_config()
    current = signing.read_coalition_id().hex()
    memberships = list_all_coalitions(signing.home)
    reports = dict[Path, OtherReport]()
    for home, membership in memberships.items():
        if membership.coalition == current:
            continue
        store = home.resolve_store_path(config.store)
        deliveries = None
        problem = "Its ID is unknown."
        try:
            if membership.coalition:
                deliveries = _count_deliveries(store, membership.coalition, config.member, query)
                problem = ""
        except (ComityError, OSError) as exc:
            problem = str(exc)
        if deliveries != 0:
            label = get_coalition_label(membership, list(memberships.values()))
            folder = _choose_directory(out, label, reports)
            arguments = ("comity", "audit", "--coalition", label, *options, "--out", folder)
            reports[folder] = OtherReport(
                coalition=membership.coalition,
                name=membership.name,
                deliveries=deliveries,
                problem=problem,
                command=" ".join(map(quote_for_shell, arguments)),
            )
    return list(reports.values())


def _count_deliveries(path: Path, coalition: str, member: str, query: ReportQuery) -> int:
    """Count the organization's copies, first fetches, and pooled responses, which a report lists as `copied`."""
    with open_history(path, bytes.fromhex(coalition)) as store:
        total = 0
        for record in store.iter_records_in_period("observation", query.since, query.before):
            if (record.member, record.body.claim, record.header.outcome) == (member, RELEASED_TO, "observed"):
                total += not is_fetch_permission_only(record.body)
        return total


def _choose_directory(out: Path, label: str, taken: Collection[Path]) -> Path:
    """Return an unused path next to the report's directory, and never inside it."""
    base = out.resolve() if out.name in ("", "..") else out
    name = f"{base.name}-{re.sub(r'[^A-Za-z0-9.]+', '-', label)[:DIRECTORY_SUFFIX_CHARS_MAX]}"
    paths = map(base.with_name, chain([name], (f"{name}-{number}" for number in count(2))))
    return next(path for path in paths if path not in taken and not os.path.lexists(path))


def print_other_reports(console: Console, reports: Sequence[OtherReport]) -> None:
    for report in reports:
        if report["deliveries"] is None:
            summary = f"could not be checked for deliveries ({report['problem'].rstrip('.')})"
        else:
            deliveries = "1 delivery" if report["deliveries"] == 1 else f"{report['deliveries']} deliveries"
            summary = f"has {deliveries} to partners in this period, which this report doesn't cover"
        console.print(
            VerbatimText(f"Coalition {report['name']} {summary}. To generate its report, run:"),
            VerbatimText(f"  {report['command']}"),
        )
