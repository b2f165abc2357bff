"""Recognizes column names that indicate contact data, and names of related flags such as `has_email`.

A flag column could change type and start to contain real contact data. The PII scan is the safeguard against that, so
the name patterns cover only the kinds of data that the scan detects.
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
