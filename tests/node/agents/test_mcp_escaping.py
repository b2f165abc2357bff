"""Tests that `comity mcp` makes hidden text visible in both forms of a result, and leaves ordinary text alone."""

import sys

import anyio
import pytest
from mcp import ClientSession, StdioServerParameters
from mcp.client.stdio import stdio_client

from comity.node.cli.authority.mcp_server import escape_response

SERVER = """
from comity.node.cli.authority.mcp_server import serve

class Caller:
    def call(self, *_):
        return {"outcome": "execute", "rows": [[{"cell": "a\\U000e0041"}]]}

serve(Caller())
"""


@pytest.mark.parametrize(
    "text",
    [
        "می\u200cرود",
        "क्\u200dष",
        "👩\u200d👩\u200d👧 ❤\ufe0f\u200d🔥 1\ufe0f\u20e3",
        "1\u202f000\u00a0€ 山田\u3000太郎",
        'C:\\users\n\t{"a": "\\u00e9"}',
    ],
)
def test_ordinary_text_is_unchanged(text):
    assert escape_response(text) == text


def test_escapes_are_unambiguous():
    texts = ["\u202e", "\\u{202e}", "\\\u202e", "a\u200d", "é\u200d\u200d\u200d"]
    escaped = [r"\u{202e}", r"\u{5c}u{202e}", r"\\u{202e}", r"a\u{200d}", "é\u200d\u200d\\u{200d}"]

    assert escape_response(texts) == escaped


@pytest.mark.slow
def test_both_forms_of_a_result_are_escaped():
    async def call():
        server = StdioServerParameters(command=sys.executable, args=["-c", SERVER])
        async with stdio_client(server) as streams, ClientSession(*streams) as session:
            await session.initialize()
            return await session.call_tool("query", {"sql": "SELECT 1"})

    result = anyio.run(call)

    assert result.structured_content["rows"] == [[{"cell": r"a\u{e0041}"}]]
    assert r"a\\u{e0041}" in result.content[0].text
