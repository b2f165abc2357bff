"""Names answers, pooled figures and extracts in messages, and advises how to ask a pooled query again."""

from __future__ import annotations

from typing import Final

from comity.protocol.pooling.figures import ANSWER_TYPE, EXTRACT_TYPE, POOLED_TYPE
from comity.protocol.pooling.records import is_answer

PADDED: Final = {
    ANSWER_TYPE: "an answer to a question",
    POOLED_TYPE: "pooled figures",
    EXTRACT_TYPE: "an extract of an offered table",
}
"""By media type: the contents whose records have 0 rows and a padded size, whatever they hold."""
UNTIL_COLLECTED: Final = (
    "the asker gets the answer by asking again, unless it conflicts with an answer that leaves first"
)


def asking_again(asset: str) -> str:
    """The way to a new version of an answer, or of pooled figures."""
    if is_answer(asset):
        return "While its offer holds, the site answers anew when the asker asks again"
    return "For new figures, ask the question again with `comity pool`"
