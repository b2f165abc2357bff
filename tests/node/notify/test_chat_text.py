"""Tests that a webhook event's text is one short line, in which names can't become markup."""

import re
from typing import get_args

import pytest

from comity.node.notify.chat_text import format_chat_text
from comity.node.notify.notifications import Event

PAGE = "https://comity.clinic.example/#/intent/ab12"
MARKUP = "`<!channel> @here [click](https://other.example) &lt;\n\r\u2028\u202e\U000e0041\ud800*a* :fire:"


def build_event(kind, name, count=1):
    names = [f"{name}{index}" for index in range(count)]
    return {
        "event": kind,
        "node": name,
        "intent": "ab12",
        "standing": name,
        "requester": name,
        "assets": [{"asset": name} for name in names],
        "causes": [{"code": name} for name in names],
        "needs": [],
        "problems": [{"check": name} for name in names],
        "version": None,
        "page": PAGE,
    }


@pytest.mark.parametrize("kind", get_args(Event))
def test_names_stay_inside_code_spans_without_special_characters(kind):
    text = format_chat_text(build_event(kind, MARKUP))
    harmless = format_chat_text(build_event(kind, "orders"))
    assert text.split("`")[::2] == harmless.split("`")[::2]
    assert all(re.fullmatch(r"[a-zA-Z0-9 ./%]+", name) for name in text.split("`")[1::2])
    assert text.endswith(f" {PAGE}")


def test_text_stays_short_and_keeps_letters_of_any_language():
    text = format_chat_text(build_event("refused", "größe/注文" * 100, count=1_000))
    assert "größe/注文" in text
    assert len(text) < 1_200
