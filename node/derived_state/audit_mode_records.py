"""The assets in audit mode as the `audit_mode` records of a log state them, and the parameters of these records.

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
"""The parameters that hold the patterns of `audit_mode`. An observation has 16 parameters, and the rest are numbers."""


class AuditModeScope(NamedTuple):
    """The assets in audit mode, as the records of one coalition state them.

    Attributes:
        patterns: those that overlap the coalition's policies. The last match counts, and `!` makes an exception.
        others: the number of patterns that put other assets in audit mode. Their steps may read governed data.
    """

    patterns: tuple[str, ...] = ()
    others: int = 0

    def to_record_parameters(self) -> list[dict[str, Parameter]]:
        """The parameters of the records that state this. `more` is the number of records that follow."""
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
    """For the parameters of each `audit_mode` record in a log: the state, or None if the next record continues it."""
    text = ""
    for part in parts:
        text += "".join(str(part.get(name, "")) for name in _PATTERN_PARAMETERS)
        if part.get("more"):
            yield None
        else:
            yield AuditModeScope(tuple(map(unquote, text.split())), get_int_parameter(part, "others"))
            text = ""
