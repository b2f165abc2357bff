"""Keeps Cedar from crashing: limits a policy text's size, nesting and characters, and runs Cedar on a deep stack.

Cedar's parser recurses on the native stack. A few kilobytes of nested brackets end the process, and the depth that is
too much depends on the thread that parses. There are therefore two safeguards for every text:

- `split_rule_statements` reads the text first, in a loop instead of by recursion. It passes on only rules within the bounds
  below. Within these bounds every engine gives the same result on any stack.
- `run_on_deep_stack` runs parsing and evaluation on one thread whose stack is far larger than these bounds need.

The lexer here has to see brackets wherever Cedar's lexer does. It therefore accepts a narrower language than Cedar's:
ASCII outside of strings and comments, strings that end on their line, and no character that one of the two lexers
might take for the end of a line.

Spec: docs/spec/policy.md section 2.
"""

from __future__ import annotations

import bisect
import os
import re
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Final, Generic, Literal, TypeAlias, TypeVar

from comity.protocol.errors import ComityError
from comity.protocol.limits import STRING_BYTES_MAX

T = TypeVar("T")

TEXT_BYTES_MAX: Final = STRING_BYTES_MAX
"""One bundle's text: what one string of a record holds."""
RULES_MAX: Final = 256
"""Rules of one bundle. Each costs about a microsecond of every evaluation."""
RULE_TOKENS_MAX: Final = 400
"""Tokens of one rule. They bound every nesting that needs no bracket: chains of operators and attributes. At
400, threads of 2 MB and of 64 MB agree on every shape; one of 512 kB reaches the engine's own limit in a chain of
about 90 terms, and then has no verdict."""
BRACKET_DEPTH_MAX: Final = 16
"""Open brackets. About 25 nested conditions in brackets end a thread of 256 kB."""
CONDITIONALS_MAX: Final = 32
"""`if` in one rule: they nest without brackets."""
UNARY_RUN_MAX: Final = 4
"""`!` or `-` in a row: as many as Cedar's grammar itself allows."""
PROBLEMS_MAX: Final = 100
"""Problems that are listed of one text: nobody reads more."""
STACK_BYTES: Final = 64 * 1_048_576
"""Address space, not memory: pages are taken as they are touched."""

Severity: TypeAlias = Literal["error", "warning"]


@dataclass(frozen=True, slots=True, order=True)
class LintProblem:
    """One problem of a policy text, and its place.

    Attributes:
        line, column: from 1. Columns count Unicode code points.
        code: stable; docs/spec/policy.md lists them.
        message: one sentence for a person.
        severity: a bundle with an error is not compiled; a warning is advice.
        hint: the nearest correct name, or the text to write; may be empty.
    """

    line: int
    column: int
    code: str
    message: str
    severity: Severity = "error"
    hint: str = ""

    def __str__(self) -> str:
        hint = f" ({self.hint})" if self.hint else ""
        return f"{self.line}:{self.column}: {self.code}: {self.message}{hint}"


@dataclass(frozen=True, slots=True)
class Token:
    """A piece of text that is neither space nor comment. `offset` counts code points from the start."""

    text: str
    offset: int

    @property
    def end(self) -> int:
        return self.offset + len(self.text)


@dataclass(frozen=True, slots=True)
class Annotation:
    """`@name("value")` before a rule, as written."""

    name: Token
    value: Token | None


@dataclass(frozen=True, slots=True)
class RuleStatement:
    """One rule as it is written, from its first annotation to its semicolon.

    Attributes:
        effect: the first token after the annotations: `permit` or `forbid`, if the rule is well-formed.
    """

    text: str
    tokens: tuple[Token, ...]
    annotations: tuple[Annotation, ...]
    effect: Token

    def find_token(self, word: str) -> Token | None:
        """The first token with that text, or the first string with that content."""
        return next((token for token in self.tokens if token.text in (word, f'"{word}"')), None)


class LineIndex:
    """Converts offsets in a text to line and column."""

    def __init__(self, text: str) -> None:
        self._starts = [0, *(match.end() for match in re.finditer("\n", text))]

    def build_problem(self, offset: int, code: str, message: str, hint: str = "") -> LintProblem:
        line = bisect.bisect_right(self._starts, offset)
        return LintProblem(line, offset - self._starts[line - 1] + 1, code, message, hint=hint)


@dataclass(frozen=True, slots=True)
class RuleStatements:
    """The complete rules of a text that are within the bounds, and the problems that were found."""

    statements: tuple[RuleStatement, ...]
    problems: tuple[LintProblem, ...]
    positions: LineIndex = field(repr=False)


class EngineError(ComityError):
    """The engine failed, or could not be run. The error says nothing about the policy, so a voter abstains.

    Its `code`, such as `policy_engine_failed`, is stable.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail


# Reading

# A reviewer has to see what the engine reads. So these are forbidden: control characters, invisible characters
# (Unicode's Default_Ignorable_Code_Point, and the blank of Braille), characters that turn the direction of writing,
# other ends of lines, and halves of surrogate pairs.
_FORBIDDEN = re.compile(
    "[\\x00-\\x08\\x0b\\x0c\\x0e-\\x1f\\x7f-\\x9f\\u00ad\\u034f\\u061c\\u115f-\\u1160\\u17b4-\\u17b5"
    "\\u180b-\\u180f\\u200b-\\u200f\\u2028-\\u202e\\u2060-\\u206f\\u2800\\u3164\\ufe00-\\ufe0f\\ufeff\\uffa0"
    "\\ufff0-\\ufffb\\ud800-\\udfff\\U0001bca0-\\U0001bca3\\U0001d173-\\U0001d17a\\U000e0000-\\U000e0fff]|\\r(?!\\n)"
)
_TOKEN = re.compile(
    r"""
      (?P<space> [ \t\r\n]+ | //[^\n]* )
    | (?P<token>
          "(?: \\[^\n] | [^"\\\n] )*"
        | [A-Za-z_][A-Za-z0-9_]*
        | [0-9]+
        | :: | == | != | <= | >= | && | \|\|
        | [()\[\]{};,.:<>=!+*@?-]
      )
    """,
    re.VERBOSE,
)
_OPENING_BRACKETS: Final = {")": "(", "]": "[", "}": "{"}


def split_rule_statements(text: str) -> RuleStatements:
    """Cut a text into rules, within the bounds. Linear in the length; never raises."""
    positions = LineIndex(text[: TEXT_BYTES_MAX + 1])
    if len(text) > TEXT_BYTES_MAX or len(text.encode("utf-8", "surrogatepass")) > TEXT_BYTES_MAX:
        return _build_rejection(
            positions, 0, "text_too_long", f"the rules are larger than {TEXT_BYTES_MAX} bytes"
        )
    bad = _FORBIDDEN.search(text)
    if bad is not None:
        message = f"the character U+{ord(bad.group()):04X} is not allowed in a policy"
        return _build_rejection(positions, bad.start(), "character_forbidden", message)
    return _split_into_rules(text, positions)


def _build_rejection(positions: LineIndex, offset: int, code: str, message: str) -> RuleStatements:
    return RuleStatements((), (positions.build_problem(offset, code, message),), positions)


@dataclass(slots=True)
class _RuleLimitChecker:
    """Counts the parts of one rule that have bounds."""

    tokens: list[Token] = field(default_factory=list[Token])
    open_brackets: list[Token] = field(default_factory=list[Token])
    conditionals: int = 0
    unary: int = 0

    def add_token(self, token: Token) -> tuple[str, str] | None:
        """Count a token. Returns code and message of the bound that the token breaks, or None."""
        text = token.text
        if text == "has" and (not self.tokens or self.tokens[-1].text != "."):
            # `has a.b.c` takes time quadratic in its length. Nobody needs it, because every attribute always exists.
            return "operator_unsupported", "`has` is not supported, because every attribute always exists"
        self.tokens.append(token)
        if len(self.tokens) > RULE_TOKENS_MAX:
            return "rule_too_long", f"the rule has more than {RULE_TOKENS_MAX} tokens"
        self.unary = self.unary + 1 if text in ("!", "-") else 0
        if self.unary > UNARY_RUN_MAX:
            return "unary_run_long", f"more than {UNARY_RUN_MAX} consecutive `{text}` operators"
        if text == "if":
            self.conditionals += 1
            if self.conditionals > CONDITIONALS_MAX:
                return "conditionals_many", f"more than {CONDITIONALS_MAX} `if` expressions in one rule"
        elif text in ("(", "[", "{"):
            self.open_brackets.append(token)
            if len(self.open_brackets) > BRACKET_DEPTH_MAX:
                return "brackets_deep", f"brackets are nested more than {BRACKET_DEPTH_MAX} levels deep"
        elif text in _OPENING_BRACKETS and (
            not self.open_brackets or self.open_brackets.pop().text != _OPENING_BRACKETS[text]
        ):
            return "brackets_unbalanced", f"`{text}` has no matching opening bracket"
        return None


def _split_into_rules(text: str, positions: LineIndex) -> RuleStatements:
    statements: list[RuleStatement] = []
    rule = _RuleLimitChecker()
    offset = 0
    while offset < len(text):
        match = _TOKEN.match(text, offset)
        if match is None:
            quote = text[offset] == '"'
            message = "unterminated string" if quote else f"unexpected character `{text[offset]}`"
            return _build_rejection(
                positions, offset, "string_open" if quote else "character_unexpected", message
            )
        offset = match.end()
        if match.lastgroup == "space":
            continue
        token = Token(match.group(), match.start())
        violation = rule.add_token(token)
        if violation is not None:
            return _build_rejection(positions, token.offset, *violation)
        if token.text == ";" and not rule.open_brackets:
            statements.append(_build_rule_statement(text, rule.tokens))
            rule = _RuleLimitChecker()
            if len(statements) > RULES_MAX:
                return _build_rejection(
                    positions, token.offset, "rules_many", f"too many rules (the limit is {RULES_MAX})"
                )
    problems: tuple[LintProblem, ...] = ()
    if rule.open_brackets:
        unclosed = rule.open_brackets[-1]
        problems = (
            positions.build_problem(
                unclosed.offset, "brackets_unbalanced", f"`{unclosed.text}` is never closed"
            ),
        )
    elif rule.tokens:
        last = rule.tokens[-1]
        message = "the last rule is not terminated"
        problems = (positions.build_problem(last.offset, "rule_open", message, "add `;` at the end"),)
    return RuleStatements(tuple(statements), problems, positions)


def _build_rule_statement(text: str, tokens: list[Token]) -> RuleStatement:
    annotations: list[Annotation] = []
    i = 0
    while tokens[i].text == "@" and i + 2 < len(tokens):
        name, value = tokens[i + 1], None
        i += 2
        if tokens[i].text == "(" and i + 3 < len(tokens):
            value = tokens[i + 1]
            i += 3
        annotations.append(Annotation(name, value))
    start, end = tokens[0].offset, tokens[-1].end
    return RuleStatement(text[start:end], tuple(tokens), tuple(annotations), tokens[i])


# Running


@dataclass(slots=True)
class _DeepStackJob(Generic[T]):
    call: Callable[[], T]
    done: threading.Lock
    result: T | None = None
    error: BaseException | None = None


class _DeepStackWorker:
    """One thread, made when it is first needed, that runs one call after the other."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[_DeepStackJob[object]] = SimpleQueue()
        self._starting = threading.Lock()
        self._started = False

    def run(self, call: Callable[[], T]) -> T:
        if not self._started:
            self._start()
        job: _DeepStackJob[T] = _DeepStackJob(call, threading.Lock())
        job.done.acquire()
        self._jobs.put(job)  # type: ignore[arg-type]  # the queue asks nothing of a result
        job.done.acquire()
        if job.error is not None:
            try:
                raise job.error
            finally:
                # The traceback refers to this frame, and the frame to the job. This cycle would keep the job in memory.
                job.error = None
        return job.result  # type: ignore[return-value]  # without an error the call has returned a T

    def _start(self) -> None:
        with self._starting:
            if self._started:
                return
            thread = threading.Thread(target=self._serve, name="comity-policy", daemon=True)
            try:
                previous_stack_size = threading.stack_size(STACK_BYTES)
                try:
                    thread.start()
                finally:
                    threading.stack_size(previous_stack_size)
            except (ValueError, RuntimeError) as exc:
                raise EngineError(
                    "policy_stack_missing", f"cannot start a thread with a large enough stack: {exc}"
                ) from exc
            self._started = True

    def _serve(self) -> None:
        mark_thread_as_deep_stack()
        while True:
            job = self._jobs.get()
            try:
                job.result = job.call()
            except BaseException as exc:  # noqa: BLE001  # carried to the thread that waits, whatever it is
                job.error = exc
            job.done.release()
            # Otherwise the last job, with everything that it refers to, stays in memory until the next job comes.
            del job


_deep_stack = _DeepStackWorker()
_thread = threading.local()


def _reset_worker_after_fork() -> None:
    """A fork has copied the queue but not the thread."""
    global _deep_stack  # noqa: PLW0603  # the one thread of this process
    _deep_stack = _DeepStackWorker()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_worker_after_fork)


def run_on_deep_stack(call: Callable[[], T]) -> T:
    """Run a call on the thread with the deep stack, and wait for it.

    If the caller is already on a deep stack, the call runs at once. A whole judgement with its many evaluations
    therefore changes threads only once. Exceptions of the call are raised here. A call may not wait for another thread
    that uses this function.

    Raises:
        EngineError: `policy_stack_missing`: the system cannot start such a thread.
    """
    if getattr(_thread, "is_deep", False):
        return call()
    return _deep_stack.run(call)


def mark_thread_as_deep_stack() -> None:
    """Declare that the calling thread has a stack of `STACK_BYTES` or more, so that `run_on_deep_stack` runs calls on it.

    Do not call it on a thread with a smaller stack: its verdicts might differ from those of all other nodes.
    """
    _thread.is_deep = True


def call_engine(call: Callable[[], T]) -> T:
    """Call the Cedar engine and translate its errors. Only for calls on the deep stack.

    Raises:
        EngineError: `policy_engine_failed`, for any error. A panic of the engine is not an `Exception` in Python, but
            it must not end the thread either.
    """
    try:
        return call()
    except EngineError:
        raise
    except Exception as exc:
        raise EngineError("policy_engine_failed", f"{type(exc).__name__}: {exc}") from exc
    except BaseException as exc:
        if type(exc).__module__ == "pyo3_runtime":
            raise EngineError("policy_engine_failed", f"panic: {exc}") from exc
        raise
