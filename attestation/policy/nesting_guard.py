"""Prevents Cedar crashes by limiting a policy's size, nesting, and characters, and running Cedar on a large stack.

Cedar's parser recurses on the native stack. A few kilobytes of nested brackets crash the process, and the fatal depth
depends on which thread is parsing. Every policy text therefore goes through two safeguards:

- `split_rule_statements` reads the text first, without recursion, and passes on only the rules that are within the
  limits below. Within these limits, every engine gives the same result on any stack.
- `run_on_deep_stack` runs parsing and evaluation on one thread whose stack is far larger than these limits require.

This module's lexer must see brackets wherever Cedar's lexer does, so it accepts a narrower language than Cedar. It
requires ASCII outside of strings and comments, requires strings to end on the same line, and rejects any character that
either lexer might treat as a line ending.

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
from typing import Final, Literal, TypeAlias

from comity.protocol.errors import ComityError
from comity.protocol.limits import STRING_BYTES_MAX

TEXT_BYTES_MAX: Final = STRING_BYTES_MAX
"""The maximum size of one policy bundle's text, which is the limit for one string in a record."""
RULES_MAX: Final = 256
"""The maximum number of rules in one policy bundle. Each adds about a microsecond to every evaluation."""
RULE_TOKENS_MAX: Final = 400
"""The maximum number of tokens in one rule. This limits nesting that needs no brackets, such as chains of operators and
attributes.

At 400, threads with 2 MB and 64 MB stacks agree on every shape of rule. A 512 kB thread hits Cedar's own limit on a
chain of about 90 terms, and then produces no result.
"""
BRACKET_DEPTH_MAX: Final = 16
"""The maximum depth of nested brackets. About 25 nested, bracketed conditions crash a thread with a 256 kB stack."""
CONDITIONALS_MAX: Final = 32
"""The maximum number of `if` expressions in one rule, which can nest without brackets."""
UNARY_RUN_MAX: Final = 4
"""The maximum number of consecutive `!` or `-` operators, which matches Cedar's own grammar."""
PROBLEMS_MAX: Final = 100
"""The maximum number of problems that are reported for one text. Nobody would read more."""
STACK_BYTES: Final = 64 * 1_048_576
"""The stack size of the Cedar thread. It only reserves address space, and pages are allocated when they are first used.
"""

Severity: TypeAlias = Literal["error", "warning"]


@dataclass(frozen=True, slots=True, order=True)
class LintProblem:
    """An error or warning in a policy text, with its position.

    Attributes:
        line, column: the position, starting from 1. Columns count Unicode code points.
        code: a stable identifier. The codes are listed in docs/spec/policy.md.
        message: one human-readable sentence.
        severity: `error` prevents the policy bundle from compiling, and `warning` is advisory.
        hint: the closest valid name or a suggested replacement. It may be empty.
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
    """A lexical token in a policy text. `offset` is its position in code points from the start of the text."""

    text: str
    offset: int

    @property
    def end(self) -> int:
        return self.offset + len(self.text)


@dataclass(frozen=True, slots=True)
class Annotation:
    """A rule's `@name("value")` annotation, as written in the source."""

    name: Token
    value: Token | None


@dataclass(frozen=True, slots=True)
class RuleStatement:
    """The source text and tokens of one Cedar rule, from its first annotation to its semicolon.

    Attributes:
        effect: the first token after the annotations, which is `permit` or `forbid` in a well-formed rule.
    """

    text: str
    tokens: tuple[Token, ...]
    annotations: tuple[Annotation, ...]
    effect: Token

    def find_token(self, word: str) -> Token | None:
        """Return the first token that equals `word` or is a string literal containing exactly `word`, or `None`."""
        return next((token for token in self.tokens if token.text in (word, f'"{word}"')), None)


class LineIndex:
    """A converter from offsets in a text to line and column numbers."""

    def __init__(self, text: str) -> None:
        self._starts = [0, *(match.end() for match in re.finditer("\n", text))]

    def build_problem(self, offset: int, code: str, message: str, hint: str = "") -> LintProblem:
        line = bisect.bisect_right(self._starts, offset)
        return LintProblem(line, offset - self._starts[line - 1] + 1, code, message, hint=hint)


@dataclass(frozen=True, slots=True)
class RuleStatements:
    """The result of splitting a policy text: the complete rules that are within the limits, and any problems."""

    statements: tuple[RuleStatement, ...]
    problems: tuple[LintProblem, ...]
    positions: LineIndex = field(repr=False)


class EngineError(ComityError):
    """Raised if the Cedar engine fails or can't be run.

    The error implies nothing about what the policy allows, so a voter abstains. Its `code`, such as
    `policy_engine_failed`, is stable.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail


# Splitting a text into rules

# A reviewer must be able to see what the engine reads, so these are forbidden: control characters, invisible characters
# (Unicode's Default_Ignorable_Code_Point and the blank Braille pattern), bidirectional controls, other line endings,
# and unpaired surrogates.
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
    """Split a policy text into rules, checking the limits on size, nesting, and characters.

    This takes linear time and never raises. Violations are returned as problems.
    """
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
    """Counters that check one rule's tokens against the limits on length and nesting."""

    tokens: list[Token] = field(default_factory=list[Token])
    open_brackets: list[Token] = field(default_factory=list[Token])
    conditionals: int = 0
    unary: int = 0

    def add_token(self, token: Token) -> tuple[str, str] | None:
        """Count `token`, and return the code and message of any limit that it violates, or else `None`."""
        text = token.text
        if text == "has" and (not self.tokens or self.tokens[-1].text != "."):
            # `has a.b.c` takes quadratic time in its length. It is never needed, because every attribute always exists.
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
        name = tokens[i + 1]
        value = None
        i += 2
        if tokens[i].text == "(" and i + 3 < len(tokens):
            value = tokens[i + 1]
            i += 3
        annotations.append(Annotation(name, value))
    start = tokens[0].offset
    end = tokens[-1].end
    return RuleStatement(text[start:end], tuple(tokens), tuple(annotations), tokens[i])


# Running Cedar on a large stack


@dataclass(slots=True)
class _DeepStackJob[T]:
    call: Callable[[], T]
    done: threading.Lock
    result: T | None = None
    error: BaseException | None = None


class _DeepStackWorker:
    """A lazily started worker thread with a large stack, which runs calls one at a time."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[_DeepStackJob[object]] = SimpleQueue()
        self._starting = threading.Lock()
        self._started = False

    def run[T](self, call: Callable[[], T]) -> T:
        if not self._started:
            self._start()
        job: _DeepStackJob[T] = _DeepStackJob(call, threading.Lock())
        job.done.acquire()
        self._jobs.put(job)  # type: ignore[arg-type]  # the queue doesn't use the result
        job.done.acquire()
        if job.error is not None:
            try:
                raise job.error
            finally:
                # Break the cycle from the traceback to this frame to the job, which would keep the job in memory.
                job.error = None
        return job.result  # type: ignore[return-value]  # without an error, the result is a T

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
            except BaseException as exc:  # noqa: BLE001  # re-raised in the waiting thread
                job.error = exc
            job.done.release()
            # Otherwise the last job, and everything that it refers to, would stay in memory until the next job arrives.
            del job


_deep_stack = _DeepStackWorker()
_thread = threading.local()


def _reset_worker_after_fork() -> None:
    """Replace the large-stack worker in a forked child process, because a fork copies its queue but not its thread."""
    global _deep_stack  # noqa: PLW0603  # one worker per process
    _deep_stack = _DeepStackWorker()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_worker_after_fork)


def run_on_deep_stack[T](call: Callable[[], T]) -> T:
    """Run `call` on Cedar's dedicated thread, which has a large stack, and return its result.

    If the caller already has a large stack, `call` runs directly, so evaluating a whole vote request switches threads
    only once. Exceptions from `call` are re-raised here. `call` must not wait for another thread that uses this
    function.

    Raises:
        `EngineError`: with the code `policy_stack_missing`, if the system can't start that thread.
    """
    if getattr(_thread, "is_deep", False):
        return call()
    return _deep_stack.run(call)


def mark_thread_as_deep_stack() -> None:
    """Declare that the calling thread's stack is at least `STACK_BYTES`, so that Cedar can run directly on it.

    Don't call this on a thread with a smaller stack, because its policy results might differ from those of other nodes.
    """
    _thread.is_deep = True


def call_engine[T](call: Callable[[], T]) -> T:
    """Run `call`, which invokes the Cedar engine, and convert its errors to `EngineError`.

    Use this only on a thread with a large stack (see `run_on_deep_stack`).

    Raises:
        `EngineError`: with the code `policy_engine_failed`, for any error. This includes a Rust panic in the engine,
            which isn't an `Exception` in Python but must not stop the thread.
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
