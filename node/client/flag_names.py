"""Recognizes the names of contact data columns, and of related flag columns such as `has_email`.

A flag column looks harmless, but it could later change type and contain real contact data. Comity relies on its scan of
column values for PII to catch that. The names recognized here therefore cover only the kinds of data that the scan can
detect.
"""

from __future__ import annotations

import re
from typing import Final

from comity.protocol.decision_inputs.column_classes import split_into_words

_CONTACT: Final = r"(.* )?(e ?mail( ?address)?|(tele)?phone( ?(no|number))?|mobile number|iban|card number)"
_PREDICATE: Final = r"(.* )?(has|had|is|can|no|missing|allows?|accepts|wants|opt(ed)?) "


def is_contact_name(name: str) -> bool:
    return re.fullmatch(_CONTACT, " ".join(split_into_words(name)).lower()) is not None


def is_contact_flag_name(name: str) -> bool:
    return (
        is_contact_name(name) and re.match(_PREDICATE, " ".join(split_into_words(name)).lower()) is not None
    )
