"""Blocks an export that has no allowlist, allowlists a personal column, or contains contact data.

Contact data means email addresses, phone numbers, IBANs, card numbers, and US Social Security numbers. The scan also
finds JSON keys that are named like protected columns. Every store and engine builds these errors here. They report
column names and counts, but never a value. Importing this module imports no table library.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.node.client import PermittedOutput
from comity.node.client.column_schemas import FINDINGS_MAX, ContactKind
from comity.node.client.export_schemas import ALL_WITHHELD_FIX, REVIEW_COMMAND
from comity.protocol.decision_inputs.column_classes import drop_withheld_columns, filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import COARSER, ROW_FILTERS, expand_class_to_columns
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.steps.enforcement.column_names import (
    find_replaced_columns,
    require_unambiguous_names,
    resolve_column_obligations,
)
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.tables.arrow import Table

ContactFindings: TypeAlias = Mapping[str, Mapping[ContactKind, int]]
"""The number of distinct values of each kind of contact data, keyed by column."""
REPORTED_COLUMNS_MAX: Final = 60
"""The maximum number of columns that an export error lists, which is enough for a typical table.

A policy review shows all of the columns.
"""


def get_asset_path(permitted: PermittedOutput) -> str:
    return AssetName.from_id(permitted.asset).unescaped_path


def looks_like_email(name: str) -> bool:
    """Check whether a column name may be an email address, as in a pivot table.

    Such names are never included in messages or saved for review.
    """
    return "." in name.partition("@")[2]


_KIND_NAMES: Final = {
    "e-mail addresses": ("email address", "email addresses"),
    "telephone numbers": ("phone number", "phone numbers"),
    "IBANs": ("IBAN", "IBANs"),
    "card numbers": ("card number", "card numbers"),
    "Social Security numbers": ("Social Security number", "Social Security numbers"),
    "protected JSON keys": (
        "JSON key that is named like a classified or withheld column",
        "JSON keys that are named like classified or withheld columns",
    ),
}
"""The singular and plural display names of each `ContactKind`, whose values are part of the node's API."""


def format_column_names(names: Sequence[str]) -> str:
    displayed = [name if name.isprintable() else repr(name) for name in names if not looks_like_email(name)]
    if names and not displayed:
        count = "1 column" if len(names) == 1 else f"{len(names)} columns"
        return f"{count} named like an email address"
    omitted_count = len(names) - len(displayed[:REPORTED_COLUMNS_MAX])
    return ", ".join(
        [*displayed[:REPORTED_COLUMNS_MAX], *([f"{omitted_count} more"] if omitted_count else [])]
    )


def find_undecided_columns(withheld: Sequence[str], permitted: PermittedOutput) -> list[str]:
    """Return the withheld columns of an export that its policy entry neither allows nor explicitly withholds."""
    export = permitted.export
    if export is None or not export.has_allowlist:
        return []
    decided = set(filter_listed_columns(withheld, export.withhold))
    allowlists = [set(filter_listed_columns(withheld, columns)) for columns in export.decided.values()]
    if allowlists:
        # If a column is on every allowlist, a rule withheld it.
        decided |= allowlists[0].intersection(*allowlists)
    return [name for name in withheld if name not in decided]


def require_allowlist(permitted: PermittedOutput, names: Sequence[str] = ()) -> None:
    """Raise `UnwritableError` if the output is, or appears to be, an export whose columns aren't allowlisted yet."""
    export = permitted.export
    if export is None:
        return
    label = "" if all(map(looks_like_email, names)) else "the columns "
    columns_sentence = f" It has {label}{format_column_names(names)}." if names else ""
    if export.kind == "unplaced":
        text = f"The asset appears to be an export, but no policy entry says whether it is one.{columns_sentence}"
        remedy = 'or add a policy entry for it with data_class = "internal" or "outgoing".'
        raise build_unwritable_error(
            "export_unplaced", f"{text} Run `{export.review}`, {remedy}", asset=permitted.asset
        )
    if export.kind == "unlisted" and export.withhold and not find_undecided_columns(names, permitted):
        text = (
            f"The asset is a closed export, and the policy withholds all of its columns.{columns_sentence}"
            f" {as_sentence(ALL_WITHHELD_FIX)}"
        )
        raise build_unwritable_error("export_unlisted", text, asset=permitted.asset)
    if export.kind == "unlisted":
        text = (
            "The asset is a closed export,"
            f" but it has no allowlist of columns that may be exported.{columns_sentence}"
        )
        remedy = "or add `keep = [...]` to its policy entry and publish the policy."
        if export.review != REVIEW_COMMAND:
            remedy += (
                " The allowlist takes effect once your partners have signed it. To check its status, run"
                " `comity coalition proposals`."
            )
        raise build_unwritable_error(
            "export_unlisted", f"{text} Run `{export.review}`, {remedy}", asset=permitted.asset
        )


def validate_export_columns(names: Sequence[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if an export has no allowlist, or if the table has an allowlisted personal column.

    It is also raised if an allowlisted name is ambiguous, or if an asset without its own entry would lose a column that
    an input's allowlist has.
    """
    require_allowlist(permitted, names)
    require_unambiguous_names(names, permitted)
    if permitted.allowed_upstream:
        from comity.steps.enforcement.allowance_advice import require_upstream_columns_kept

        require_upstream_columns_kept(permitted, names)
    _require_no_pii_in_column_names(names, permitted)
    origins = permitted.export.personal if permitted.export is not None else {}
    reasons: dict[str, str] = {}
    for listed_name, origin in origins.items():
        # A permit names only one origin for all of the columns that have a class.
        reason = (
            f"inherits the class `personal` from {unescape_asset_names(origin)} or another input"
            if origin
            else "has the class `personal`"
        )
        reasons |= dict.fromkeys(filter_listed_columns(names, [listed_name]), reason)
    if reasons:
        from comity.node.client.flag_names import is_contact_flag_name

        hint = f" If the column is a boolean flag, use `plain`, which `{REVIEW_COMMAND}` also suggests."
        raise build_personal_data_error(
            reasons, permitted, hint if any(map(is_contact_flag_name, reasons)) else ""
        )


def build_personal_data_error(
    reasons: Mapping[str, str],
    permitted: PermittedOutput,
    extra_hint: str = "",
    *,
    always_searched: Sequence[str] = (),
) -> UnwritableError:
    """Build the error for an export whose allowlist includes columns with personal data.

    The message normally suggests the policy setting `plain`, which declares a column non-personal.

    Args:
        reasons: a phrase for each column that explains why it is personal.
        always_searched: the columns for which `plain` isn't suggested, because they would still be scanned for PII.
    """
    from comity.protocol.serialization.toml_values import quote_toml_string

    names = list(reasons)[:REPORTED_COLUMNS_MAX]
    reasons_text = "; ".join(f"column `{name}` {reasons[name]}" for name in names)
    toml_list = f"[{', '.join(map(quote_toml_string, names))}]"
    fixes = f"`keep_personal = {toml_list}` if the personal data may be exported"
    if plain := [quote_toml_string(name) for name in names if name not in always_searched]:
        fixes += f", or `plain = [{', '.join(plain)}]` if the data is not personal"
    else:
        fixes = f"or {fixes}"
    problem = f"The export's allowlist includes personal data: {reasons_text}."
    first, *others = permitted.export.list_policies_to_change(names) if permitted.export is not None else [""]
    where, option = (f" in the coalition {first}", f" --coalition {first}") if first else ("", "")
    text = (
        f"Remove {'the column' if len(names) == 1 else 'these columns'} from `keep`, or add one of the"
        f" following to the policy entry for {get_asset_path(permitted)}{where}:"
        f" `mask = {toml_list}` (or `pseudonymize` or `generalize`) to replace the values, {fixes}.{extra_hint} If the"
        " entry already has that setting, extend it instead of adding it again. If `mask` is a table, add"
        f' `{quote_toml_string(names[0])} = "hidden"` inside its braces. Then run `comity policy publish{option}`.'
    )
    if permitted.export is not None and permitted.export.kind == "open":
        problem = f"The export would contain personal data: {reasons_text}."
        exemption = (
            f" If the data is not personal, add `plain = [{', '.join(plain)}]` instead." if plain else ""
        )
        text = (
            f"Add `drop = {toml_list}` to the policy entry for {get_asset_path(permitted)}{where}, and run `comity"
            f" policy publish{option}`.{exemption} If the personal data may be exported, list all columns under"
            f" `keep`, and add `keep_personal = {toml_list}`.{extra_hint}"
        )
    for coalition in others:
        text += (
            f" The policy of {coalition} needs the same change, so also run `comity policy publish"
            f" --coalition {coalition}`."
        )
    columns = next(expand_class_to_columns({}, names), None) or {}
    return build_unwritable_error("personal_kept", problem, text, asset=permitted.asset, **columns)


def get_columns_to_scan(names: Iterable[str], permitted: PermittedOutput) -> list[str]:
    """Return the columns of an export to search for contact data.

    Masked and pseudonymized columns are skipped, because nothing is left to find in them.
    """
    export = permitted.export
    if export is None or not export.is_scanned_for_pii:
        return []
    allowed = permitted.filter_allowed_columns(names)
    changes = resolve_column_obligations(allowed, permitted)
    skipped = {change.column for change in changes if change.code not in (COARSER, *ROW_FILTERS)}
    skipped.update(filter_listed_columns(allowed, export.unsearched))
    return [name for name in allowed if name not in skipped]


def filter_protected_keys(
    keys: set[str], permitted: PermittedOutput, withheld: Sequence[str] = ()
) -> set[str]:
    """Return the JSON keys that are named like a withheld or replaced column, or a classified one that isn't allowed.

    Args:
        withheld: the names of the table's other columns that were removed or replaced.
    """
    names = [*withheld, *permitted.ended, *(permitted.export.withhold if permitted.export else ())]
    hashes = bytes.fromhex(permitted.withheld_keys + (permitted.classified_keys or ""))
    classified = keys.difference(drop_withheld_columns(keys, hashes, permitted.columns))
    return classified.union(filter_listed_columns(keys, names), find_replaced_columns(keys, permitted))


def get_harmless_values(permitted: PermittedOutput) -> list[str]:
    return permitted.export.harmless if permitted.export is not None else []


def require_no_pii(findings: ContactFindings, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the search found contact data, which makes the affected columns personal."""
    if not findings:
        return

    def format_count(kind: str, count: int) -> str:
        singular, plural = _KIND_NAMES[kind]
        if count == 1:
            return f"1 {singular}"
        return f"{'at least ' if count >= FINDINGS_MAX else ''}{count:,} {plural}"

    reasons = {
        name: f"contains {' and '.join(format_count(kind, count) for kind, count in kinds.items())}"
        for name, kinds in findings.items()
    }
    hint = ' To exempt individual values, use `harmless = ["VALUE"]`.'
    if any("protected JSON keys" in kinds for kinds in findings.values()):
        hint = " To export the other JSON fields, extract them into their own columns."

    from comity.node.client.flag_names import is_contact_flag_name

    if flags := list(filter(is_contact_flag_name, reasons)):
        hint += (
            " A column whose name looks like a flag is scanned even if it is listed under `plain`, so"
            " rename it or use `keep_personal`."
        )
    raise build_personal_data_error(reasons, permitted, hint, always_searched=flags)


def require_no_keys_or_ssns(findings: ContactFindings, permitted: PermittedOutput) -> None:
    """Like `require_no_pii`, but for predictions, which lack the `harmless` values that often exempt other findings."""
    for name, kinds in findings.items():
        for kind, count in kinds.items():
            if kind in ("protected JSON keys", "Social Security numbers"):
                require_no_pii({name: {kind: count}}, permitted)


def _require_no_pii_in_column_names(names: Sequence[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if an export with `keep = ["*"]` has contact data in its column names."""
    if permitted.export is None or permitted.export.kind != "any":
        return
    from comity.steps.tables.arrow import pa
    from comity.steps.tables.contact_values import PiiScanner

    search = PiiScanner(get_harmless_values(permitted))
    search.add(pa.array(permitted.filter_allowed_columns(names), pa.large_string()))
    if kind := next(iter(search.count_findings()), None):
        text = (
            f"The table's column names contain {_KIND_NAMES[kind][1]}, which can happen when a table is"
            " pivoted on those values. Pivot on a different column."
        )
        raise build_unwritable_error("personal_kept", text, asset=permitted.asset)


class ExportPiiScanner:
    """A batch-by-batch search of an export's columns for contact data, such as email addresses."""

    def __init__(self, names: Iterable[str], permitted: PermittedOutput) -> None:
        from comity.steps.tables.contact_values import PiiScanner

        self.names = get_columns_to_scan(names, permitted)
        self._permitted = permitted
        filter_keys = partial(filter_protected_keys, permitted=permitted)
        self._searches = {
            name: PiiScanner(get_harmless_values(permitted), filter_keys) for name in self.names
        }

    def add_batch(self, table: Table) -> None:
        # Batches from the same store may have different columns.
        present = set(table.column_names)
        for name in self.names:
            if name in present:
                self._searches[name].add(table.column(name))

    @property
    def has_certain_findings(self) -> bool:
        return any(search.has_certain_findings for search in self._searches.values())

    def get_findings(self) -> ContactFindings:
        return {name: kinds for name in self.names if (kinds := self._searches[name].count_findings())}

    def require_no_pii(self) -> None:
        require_no_pii(self.get_findings(), self._permitted)
