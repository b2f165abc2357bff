"""Fills placeholders such as ASSET and INTENT in the commands suggested for a cause or need, so that they run.

Values that only the reader knows (a key, a file, a credential) stay words in capitals.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from comity.node.messages.escaping import quote_for_shell

_OURS: Final = frozenset(
    {"ASSET", "ASSET@PARTITION", "DECISION", "INTENT", "JOB", "PARTITION", "RUN", "TIER"}
)
"""Placeholders for values that a node knows. If the value of one is unknown, the command is left out."""
_OF_OUTPUT: Final = "--asset"
"""The option that names the asset to be made. Elsewhere, `ASSET` is the asset that the cause is about."""


def fill_command_placeholders(
    commands: Iterable[str], parameters: Mapping[str, Any], asked: Mapping[str, Any] | None = None
) -> list[str]:
    """Return the commands that can be filled in, each once.

    Args:
        commands: commands with placeholders in capitals, as on a code's page.
        asked: the view of the intent that has the cause or the need; None if there is none.
    """
    known = _collect_placeholder_values(parameters, asked or {})
    filled = (_substitute_placeholders(command.split(" "), known) for command in commands)
    return list(dict.fromkeys(" ".join(words) for words in filled if _OURS.isdisjoint(words)))


def _collect_placeholder_values(parameters: Mapping[str, Any], asked: Mapping[str, Any]) -> dict[str, str]:
    """Return the values of the placeholders. The value of `--asset` is the asset to be made."""
    asset, partition = str(parameters.get("asset", "")), str(parameters.get("partition", ""))
    outputs = [str(output["asset"]) for output in asked.get("assets", ())]
    values = {
        "ASSET": asset,
        "PARTITION": partition,
        "ASSET@PARTITION": f"{asset}@{partition}" if asset and partition else asset,
        _OF_OUTPUT: outputs[0] if outputs else asset,
        "INTENT": str(asked.get("intent", "")),
        "DECISION": str(asked.get("intent", "")),
        "RUN": str(asked.get("run", "")),
        "JOB": str(asked.get("job", "")),
        "TIER": str(parameters.get("tier_to", parameters.get("tier", ""))),
    }
    return {name: quote_for_shell(value) for name, value in values.items() if value}


def _substitute_placeholders(words: list[str], known: Mapping[str, str]) -> list[str]:
    filled: list[str] = []
    for before, argument in zip(["", *words], words, strict=False):
        if before == "--partition" and argument == "KEY":
            filled.append(known.get("PARTITION", "PARTITION"))
        elif before == _OF_OUTPUT and argument == "ASSET":
            filled.append(known.get(_OF_OUTPUT, argument))
        else:
            filled.append(known.get(argument, argument) if argument in _OURS else argument)
    of_version = words[:2] in (["comity", "lineage"], ["comity", "verification"]) and "ASSET" in words
    if of_version and "PARTITION" in known and "--partition" not in words:
        filled += ["--partition", known["PARTITION"]]
    return filled
