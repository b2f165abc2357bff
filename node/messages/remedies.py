"""Fills in placeholders, such as ASSET and INTENT, in the commands suggested for fixing a blocked step.

The resulting commands are ready to run, with one exception. Values that only the user knows, such as a key, a file, or
a credential, remain uppercase placeholders.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from comity.node.messages.escaping import quote_for_shell

_NODE_PLACEHOLDERS: Final = frozenset(
    {"ASSET", "ASSET@PARTITION", "DECISION", "INTENT", "JOB", "PARTITION", "RUN", "TIER"}
)
"""Placeholders whose values the node is expected to supply. If such a value is unknown, the command is omitted."""
_OUTPUT_ASSET_OPTION: Final = "--asset"
"""The option that specifies the output asset. Anywhere else, `ASSET` means the asset that the cause is about."""


def fill_command_placeholders(
    commands: Iterable[str], parameters: Mapping[str, Any], intent_view: Mapping[str, Any] | None = None
) -> list[str]:
    """Fill in the placeholders, such as ASSET, in a list of suggested commands.

    A command is dropped if the node lacks a value for one of the placeholders that it normally fills in. Duplicate
    commands are dropped too.

    Args:
        commands: Commands with uppercase placeholders, as in `causes.json`.
        intent_view: The API's description of the intent that the suggestions are about, or `None` if there is no
            intent.
    """
    placeholder_values = _collect_placeholder_values(parameters, intent_view or {})
    filled = (_substitute_placeholders(command.split(" "), placeholder_values) for command in commands)
    return list(dict.fromkeys(" ".join(args) for args in filled if _NODE_PLACEHOLDERS.isdisjoint(args)))


def _collect_placeholder_values(
    parameters: Mapping[str, Any], intent_view: Mapping[str, Any]
) -> dict[str, str]:
    """Return the shell-quoted values for the placeholders in suggested commands, such as ASSET and INTENT.

    The result has one special key, `--asset`. Wherever a command has the `--asset` option, this key supplies the
    option's argument, which is the step's output asset.
    """
    asset = str(parameters.get("asset", ""))
    partition = str(parameters.get("partition", ""))
    outputs = [str(output["asset"]) for output in intent_view.get("assets", ())]
    values = {
        "ASSET": asset,
        "PARTITION": partition,
        "ASSET@PARTITION": f"{asset}@{partition}" if asset and partition else asset,
        _OUTPUT_ASSET_OPTION: outputs[0] if outputs else asset,
        "INTENT": str(intent_view.get("intent", "")),
        "DECISION": str(intent_view.get("intent", "")),
        "RUN": str(intent_view.get("run", "")),
        "JOB": str(intent_view.get("job", "")),
        "TIER": str(parameters.get("tier_to", parameters.get("tier", ""))),
    }
    return {name: quote_for_shell(value) for name, value in values.items() if value}


def _substitute_placeholders(args: list[str], placeholder_values: Mapping[str, str]) -> list[str]:
    filled: list[str] = []
    for previous, argument in zip(["", *args], args, strict=False):
        if previous == "--partition" and argument == "KEY":
            filled.append(placeholder_values.get("PARTITION", "PARTITION"))
        elif previous == _OUTPUT_ASSET_OPTION and argument == "ASSET":
            filled.append(placeholder_values.get(_OUTPUT_ASSET_OPTION, argument))
        else:
            filled.append(
                placeholder_values.get(argument, argument) if argument in _NODE_PLACEHOLDERS else argument
            )
    targets_version = args[:2] in (["comity", "lineage"], ["comity", "verification"]) and "ASSET" in args
    if targets_version and "PARTITION" in placeholder_values and "--partition" not in args:
        filled += ["--partition", placeholder_values["PARTITION"]]
    return filled
