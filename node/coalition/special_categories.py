"""Recognizes column names that suggest a special category of personal data, such as health or religion (GDPR Art. 9).

Such columns usually have only a few distinct values, so their statistics look harmless. There are two tests, because a
false positive in a policy blocks a step, whereas one in a review only changes a suggestion.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_PERSON: Final = (
    "applicant|client|customer|donor|employee|member|patient|person|respondent|student|user|voter"
)
_TERMS: Final = {
    "health data": (
        r"diagnos[ie]s|diagnose|diagnostico|diagnosi|icd( cm)?|hiv|diseases?|illness(es)?|disabilit(y|ies)|symptoms?"
        r"|pregnan(t|cy)|medications?|prescriptions?|allerg(y|ies)|comorbidit(y|ies)|blood ?(type|group)|mental health"
        r"|(medical|health|chronic) ?conditions?|medical history|krankheit|maladie|enfermedad"
    ),
    "racial or ethnic origin": r"ethnicit(y|ies)|ethnic|racial|hispanic|caste|ethnie|etnia",
    "religion or beliefs": r"religions?|religious( beliefs?)?|religione|konfession",
    "sexual orientation or gender identity": r"sexual ?(orientation|preference)|sexuality|gender ?identity|lgbt\w*",
    "political opinions": r"political ?(party|views?|opinions?|leaning|orientation|affiliation)|party affiliation",
    "trade union membership": r"(trade|labou?r) union|union member(ship)?",
    "genetic or biometric data": r"genotype|genetic (data|test|marker)|biometrics?",
}
"""Words that indicate a special category after any prefix. They are separated by spaces, without accents or digits."""
_AMBIGUOUS_TERMS: Final = {
    "health data": "health status",
    "racial or ethnic origin": "race( (cd|code|desc|description|group))?",
}
"""Words that indicate a special category only alone or after a person, unlike in `horse_race`."""
_QUALIFIERS: Final = (
    "( (affiliation|background|category|cd|codes?|desc|description|flag|group|history|ind|member(ship)?|name|origin"
    "|positive|primary|raw|result|secondary|status|test|text|type))*"
)
_AGGREGATE: Final = re.compile(r"(avg|count|n|num|number|pct|percent|total) ")
_CLASSIFIED: Final = {
    **{f"(.* )?({terms}){_QUALIFIERS}": kind for kind, terms in _TERMS.items()},
    **{f"((.* )?({_PERSON}) )?({terms})": kind for kind, terms in _AMBIGUOUS_TERMS.items()},
}
_SUSPECTED: Final = {
    **_CLASSIFIED,
    **{f"(.* )?({terms})( .*)?": kind for kind, terms in _TERMS.items()},
    r"(.* )?(dx|diag|diagnosed|diagnos[ie]s\w+|hiv\w+|cancer|tumou?r|diabet\w+|asthma|depression|hepatitis|covid|bmi"
    r"|psychiatric|smok(er|ing)|vaccin\w+|blood pressure|medical|therapy|health (issues?|problems?))( .*)?"
    rf"|(.* )?({_PERSON}) (health|condition|treatment)( .*)?": "health data",
    r"(.* )?(ethnic\w+|latin[oax]|indigenous|(primary|reported|identified) race)( .*)?"
    r"|race (category|concept|source)( .*)?": "racial or ethnic origin",
    r"(.* )?(religio\w+|faith|creed|church|muslim|jewish|catholic|christian|hindu)( .*)?": "religion or beliefs",
    r"(.* )?(sexual|sex (life|orientation)|transgender|gay|lesbian)( .*)?": "sexual orientation or gender identity",
    r"(.* )?(politic\w+|voting (intention|preference))( .*)?": "political opinions",
    r"(.* )?(genetic|dna)( .*)?": "genetic or biometric data",
}

SPECIAL_CATEGORY_NAMES: Final = """
    *diagnosis *diagnoses *diagnosis_code *icd_code *icd10 *icd10_code *hiv *hiv_status *disease *disability
    *disability_status *medication *medical_condition *health_condition health_status *mental_health *pregnant
    *pregnancy_status *blood_type *ethnicity *ethnic_group *ethnic_origin race race_code *religion
    *religious_affiliation *sexual_orientation *gender_identity *political_party *political_affiliation
    *union_membership
"""
"""The most common names and wildcards. A generated policy lists them to cover tables that are not known yet."""


def detect_special_category(words: Sequence[str]) -> str:
    """Return the special category that a column's lowercase words clearly indicate, or an empty string."""
    name = " ".join(words)
    if _AGGREGATE.match(name):
        return ""
    return next((kind for pattern, kind in _CLASSIFIED.items() if re.fullmatch(pattern, name)), "")


def suspect_special_category(words: Sequence[str]) -> str:
    """Return the special category that a column's lowercase words may indicate, or an empty string."""
    name = " ".join(words)
    return next((kind for pattern, kind in _SUSPECTED.items() if re.fullmatch(pattern, name)), "")
