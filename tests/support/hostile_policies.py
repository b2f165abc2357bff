"""A script that feeds deeply nested Cedar policies to the compiler and prints `survived` if it doesn't crash.

It runs as a separate process, because each of these policies crashes a process that passes it to the Cedar engine
without the nesting guard.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Final

from comity.attestation.policy.engine import (
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate_rules,
)
from comity.attestation.policy.nesting_guard import (
    TEXT_BYTES_MAX,
    mark_thread_as_deep_stack,
    run_on_deep_stack,
    split_rule_statements,
)
from comity.attestation.policy.rules import compile_rules
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.encoding import encode

SMALL_STACK_BYTES: Final = 2 * 1_024 * 1_024
"""Enough stack for every policy within the limits, and 1/32 of the size that Comity uses."""
TOO_SMALL_STACK_BYTES: Final = 512 * 1_024
"""The stack size that macOS gives a thread. It is too small, but the engine detects that."""

REQUEST: Final = PolicyRequest(
    subject="spiffe://a.example/operator/7f3a",
    member="a.example",
    kind="person",
    asset="a.example/released",
    writer="a.example",
    realm="production",
    context=ContextFacts(purpose="survival", tier=1, fresh=True, weight=1, ticket=True),
)


def build_rule(condition: str, name: str = "a") -> str:
    return f'@id("{name}") permit (principal, action, resource) when {{ {condition} }};'


def iter_hostile_policies() -> Iterator[str]:
    for count in (100, 5_000, 30_000):
        for opening, closing in (("(", ")"), ("[", "]"), ("{", "}"), ("!", ""), ("-", ""), ('{"a":', "}")):
            yield build_rule(opening * count + "1" + closing * count)
        yield build_rule("(if true then " * count + "1" + " else true)" * count)
        yield build_rule("if true then true else " * count + "true")
    for chain in ("+1", "-1", "*1", "&&1", "||1", ".a", '["a"]', ".contains(1)"):
        yield build_rule("1" + chain * 20_000)
        yield f"permit {chain * 20_000}"


NESTING_SHAPES: Final[tuple[Callable[[int], str], ...]] = (
    lambda n: "+".join(["1"] * n) + " > 0",
    lambda n: "*".join(["1"] * n) + " > 0",
    lambda n: "&&".join(["context.fresh"] * n),
    lambda n: "||".join(["!context.fresh"] * n),
    lambda n: "if context.fresh then true else " * n + "true",
    lambda n: "if " * n + "true" + " then true else true" * n,
    lambda n: "(" * n + "true" + ")" * n,
    lambda n: "(true && " * n + "true" + ")" * n,
    lambda n: "(if true then " * n + "true" + " else true)" * n,
    lambda n: "!" * n + "true",
    lambda n: "true } when { " * n + "true",
    lambda n: "[" * n + "1" + "]" * n + " == " + "[" * n + "1" + "]" * n,
)
"""Functions that each build a differently nested condition of a given depth."""


def build_deepest_allowed_rule(shape: Callable[[int], str], name: str) -> str:
    """Return the most deeply nested rule of the given shape that the nesting guard accepts."""
    depth = 1
    while not split_rule_statements(build_rule(shape(depth + 1), name)).problems:
        depth += 1
    return build_rule(shape(depth), name)


def evaluate_deepest_rules(stack: str) -> list[bytes | str]:
    """Evaluate the deepest allowed rule of each shape in this thread, and return the outcomes or fault codes.

    Each rule gets a unique name, based on `stack`, so that this thread has to parse the rule itself.
    """
    results: list[bytes | str] = []
    for number, shape in enumerate(NESTING_SHAPES):
        outcome = evaluate_rules(
            compile_rules(build_deepest_allowed_rule(shape, f"{stack}{number}")), REQUEST
        )
        results.append(outcome.code if isinstance(outcome, PolicyFault) else encode(outcome))
    return results


def evaluate_with_stack_size(size: int) -> list[bytes | str]:
    results: list[bytes | str] = []

    def collect_results() -> None:
        mark_thread_as_deep_stack()
        results.extend(evaluate_deepest_rules(str(size)))

    threading.stack_size(size)
    thread = threading.Thread(target=collect_results)
    thread.start()
    thread.join()
    threading.stack_size(0)
    return results


def main() -> None:
    for text in iter_hostile_policies():
        try:
            compile_rules(text[:TEXT_BYTES_MAX])
        except DecodeError:
            continue
        raise SystemExit(f"accepted: {text[:200]}")
    # Try the smallest stack first, because the system reuses a finished thread's stack for the next thread.
    too_small_stack_results = evaluate_with_stack_size(TOO_SMALL_STACK_BYTES)
    small_stack_results = evaluate_with_stack_size(SMALL_STACK_BYTES)
    default_stack_results = evaluate_deepest_rules("deep")
    if default_stack_results != small_stack_results or not all(
        isinstance(result, bytes) for result in default_stack_results
    ):
        raise SystemExit(f"stacks disagree: {default_stack_results} {small_stack_results}")
    # A stack that is too small may produce no outcome, but it must never produce a different outcome.
    if (
        not set(too_small_stack_results) <= {*default_stack_results, "policy_stack"}
        or "policy_stack" not in too_small_stack_results
    ):
        raise SystemExit(f"a shallow stack decides: {too_small_stack_results}")
    # A forked child doesn't inherit the deep-stack thread, so it must create its own.
    child = os.fork()
    if child == 0:
        os._exit(run_on_deep_stack(lambda: 7))
    if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) != 7:
        raise SystemExit("the child of a fork has no deep stack")
    sys.stdout.write("survived\n")


if __name__ == "__main__":
    main()
