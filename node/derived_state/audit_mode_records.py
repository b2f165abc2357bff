"""Converts between the set of assets in audit mode and the parameters of a log's `audit_mode` records.

Spec: docs/spec/logs.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from comity.protocol.bodies.control_changes import get_int_parameter
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.limits import NAME_BYTES_MAX

_PATTERN_PARAMETERS: Final = tuple(f"patterns_{letter}" for letter in "abcdefghijkl")
"""The parameters that store an `audit_mode` record's patterns. A record has 16 parameters, and the rest are numbers."""


class AuditModeScope(NamedTuple):
    """The assets that are in audit mode, as recorded in one coalition's log.

    Attributes:
        patterns: the audit mode patterns that can match one of the coalition's governed assets. The last matching
            pattern wins, and a leading `!` excludes assets from audit mode.
        others: the number of remaining patterns, which match only ungoverned assets. Patterns with a leading `!` are
            not counted. The number is recorded because a step that writes an ungoverned asset may still read governed
            data.
    """

    patterns: tuple[str, ...] = ()
    others: int = 0

    def to_record_parameters(self) -> list[dict[str, Parameter]]:
        """Encode the audit mode patterns as the parameters of `audit_mode` log records, with one dict per record.

        A long list of patterns is split across several records. In each record, the parameter `more` is the number of
        records that follow.
        """
        text = " ".join(quote(pattern, safe="*/!") for pattern in self.patterns)
        pieces = [text[at : at + NAME_BYTES_MAX] for at in range(0, len(text), NAME_BYTES_MAX)]
        parts = [
            pieces[at : at + len(_PATTERN_PARAMETERS)]
            for at in range(0, len(pieces) or 1, len(_PATTERN_PARAMETERS))
        ]
        return [
            {
                **dict(zip(_PATTERN_PARAMETERS, part, strict=False)),
                "others": self.others,
                "more": len(parts) - number,
            }
            for number, part in enumerate(parts, start=1)
        ]


def parse_audit_mode_records(parts: Iterable[Mapping[str, Parameter]]) -> Iterator[AuditModeScope | None]:
    """Parse the parameters of a log's `audit_mode` records, and yield one result per record.

    Each result describes which assets were in audit mode after that record. A long list of patterns is split across
    several records, and all but the last of those yield `None`.
    """
    text = ""
    for part in parts:
        text += "".join(str(part.get(name, "")) for name in _PATTERN_PARAMETERS)
        if part.get("more"):
            yield None
        else:
            yield AuditModeScope(tuple(map(unquote, text.split())), get_int_parameter(part, "others"))
            text = ""
