"""Check that the golden vectors match what the code generates, or regenerate them with --write."""

from __future__ import annotations

import argparse

import golden


def main() -> int:
    """Check or regenerate the golden vectors. Return 0 if the files match what the code generates."""
    parser = argparse.ArgumentParser(prog="scripts/vectors", description=__doc__)
    parser.add_argument(
        "--write", action="store_true", help="Regenerate the files. Any difference is a protocol change."
    )
    write = parser.parse_args().write
    problems = golden.find_differences()
    for problem in problems:
        print(problem)
    if write:
        golden.write_files()
        print(f"tests/vectors: {len(golden.generate_files())} files, {len(problems)} changed")
        return 0
    if problems:
        print("The generated records no longer match the golden vectors. If this is intentional, run:")
        print("    scripts/vectors --write")
    return 1 if problems else 0


if __name__ == "__main__":
    raise SystemExit(main())
