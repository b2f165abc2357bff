"""Parses the options with which `comity export` reads its lists, and adapts an error's advice to the run's settings."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.client.recipient_schemas import RECIPIENTS_FILE
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import quote_asset_for_shell

if TYPE_CHECKING:
    from comity.steps.export.filter_lists import ListImport
    from comity.steps.tables.formats import CsvSettings

_CSV_SETTING: Final = re.compile(r"`(separator|encoding|header|decimal|units)(?: = ([^`]+))?`")
"""Matches the advice in a CSV error, which names the settings as an intent file does."""
_IMPORT_ADVICE: Final = re.compile(r"Import it again, by running `comity export` with `--list [^`]*`\.")
_ENTRY_SETTINGS: Final[tuple[tuple[str, Callable[[re.Match[str]], str]], ...]] = (
    (_CSV_SETTING.pattern, lambda match: f"`csv = {{ {match[1]} = {match[2] or '...'} }}`"),
    (r"`--layout (\w+)=([^`]+)`", lambda match: f'`{match[1]} = "{match[2]}"` in `layout`'),
    (r"`?--(allow-[a-z-]+|unrecorded)`?", lambda match: f"`{match[1].replace('-', '_')} = true`"),
    (r"`--source-asset '?([^`']+)'?`", lambda match: f'`source_asset = "{match[1]}"`'),
    (
        r"`--list '?([^`=']+)'?=SOURCE --id-column NAME` to the command",
        lambda match: f'`lists = {{ "{match[1]}" = {{ file = "SOURCE", id = "NAME" }} }}`',
    ),
    (r"--(from|to|table|source-asset|list|id-column)(?![\w-])", lambda match: f"`{_ENTRY_KEYS[match[1]]}`"),
)
"""Each pattern of advice in an error, with a function that words it as a setting in `recipients.toml`."""
_ENTRY_KEYS: Final[Mapping[str, str]] = {
    "from": "from",
    "to": "to",
    "table": "table",
    "source-asset": "source_asset",
    "list": "lists",
    "id-column": "id",
}
_UNITS: Final = {"": None, "true": True, "false": False}


def parse_lists(lists: list[str], id_columns: list[str], csv: Mapping[str, list[str]]) -> list[ListImport]:
    """Return the lists to import. `csv` has the values of each `--list-SETTING` option, by the setting's name."""
    from comity.steps.export.filter_lists import ListImport

    columns = id_columns * len(lists) if lists and len(id_columns) == 1 else id_columns
    if len(columns) != len(lists):
        raise ConfigError("Each --list needs an --id-column. Pass one for all lists, or one for each list.")
    assets: list[str] = []
    sources: list[str] = []
    for entry in lists:
        asset, _, source = entry.partition("=")
        if not asset or not source or ":" in asset:
            raise ConfigError("--list must have the form ASSET=SOURCE, such as lists/opt_outs=opt_outs.csv.")
        if asset in assets:
            # The second source would replace the first one, whose people would then be sent.
            raise ConfigError(f"--list specifies {asset} twice. Combine its sources, or use a list for each.")
        assets.append(asset)
        sources.append(source)
    values = {name: _assign_values(f"--list-{name}", given, assets) for name, given in csv.items()}
    imports: list[ListImport] = []
    for asset, source, column in zip(assets, sources, columns, strict=True):
        settings = _parse_settings(asset, {name: values[name].get(asset, "") for name in values})
        imports.append(ListImport(asset, source, column, settings))
    return imports


def _assign_values(option: str, given: list[str], assets: list[str]) -> dict[str, str]:
    """Return an option's value for each list that has one. A value of the form `ASSET=VALUE` overrides the others."""
    named: dict[str, str] = {}
    unnamed: list[str] = []
    for text in given:
        asset, sign, value = text.partition("=")
        if not (asset and sign):
            unnamed.append(text)
        elif asset in assets:
            named[asset] = value
        else:
            raise ConfigError(f"{option} specifies a list that no --list imports. Check the name before `=`.")
    if not unnamed:
        return named
    if not assets:
        raise ConfigError(f"{option} applies only to a list. Add --list, or remove the option.")
    # As with the source's options, a later value corrects an earlier one if there is only one list.
    if len(unnamed) == 1 or len(assets) == 1:
        return dict.fromkeys(assets, unnamed[-1]) | named
    if len(unnamed) != len(assets):
        raise ConfigError(f"Pass {option} once for all lists, once for each list, or as ASSET=VALUE.")
    return dict(zip(assets, unnamed, strict=True)) | named


def _parse_settings(asset: str, values: Mapping[str, str]) -> CsvSettings:
    from comity.steps.tables.formats import CsvSettings

    if not re.fullmatch(r"[0-9]{0,3}|1000", values["header"]):
        raise ConfigError(f"--list-header must be the line number of the header of {asset}, up to 1000.")
    if values["units"] not in _UNITS:
        raise ConfigError(f"--list-units must be true or false for {asset}.")
    try:
        return CsvSettings(
            separator=values["separator"].replace("\\t", "\t"),
            encoding=values["encoding"],
            decimal=values["decimal"],
            header=int(values["header"] or 0),
            units=_UNITS[values["units"]],
        )
    except ConfigError as exc:
        raise ConfigError(f"Cannot read the list {asset}. {exc}") from None


def convert_csv_advice(message: str, failed: ListImport | None, lists: Sequence[ListImport]) -> str:
    """Replace each CSV setting in an error with its option, for the list that `failed` or else for the source."""

    def format_option(setting: re.Match[str]) -> str:
        name, value = setting.groups()
        if failed is None:
            if value == "false":
                return f"`--no-{name}`"
            return f"`--{name}`" if value in (None, "true") else f"`--{name} {value}`"
        if value is None:
            return f"`--list-{name}`"
        # The other lists may need other settings.
        prefix = f"{quote_asset_for_shell(failed.asset)}=" if len(lists) > 1 else ""
        return f"`--list-{name} {prefix}{value}`"

    return _CSV_SETTING.sub(format_option, message)


def convert_advice_to_entry(message: str, recipient: str, failed: ListImport | None) -> str:
    """Replace the options in an error with the settings of a recipient's entry, or of its list that `failed`."""
    # A feed imports its lists in every run.
    message = _IMPORT_ADVICE.sub("Then run the export again.", message)
    converted = message
    for pattern, format_setting in _ENTRY_SETTINGS:
        converted = re.sub(pattern, format_setting, converted)
    if converted == message:
        return message
    table = f"[[{recipient}.files]]" if failed is None else f"the list {failed.asset}"
    return f"{converted} Edit {table} in comity/{RECIPIENTS_FILE}, and run `comity policy publish`."
