"""Tests the README's and the quickstart's first export, as a person runs it in a terminal and as a script runs it."""

import csv
import os
import pty
import re
import select
import shlex
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from comity.libraries.os_utils.process_lock import is_node_process_running
from comity_process import DEVNULL, PIPE, ComityProcess
from in_process_nodes import build_clean_environment, create_coalition
from memory_coalition import NORTH, SOUTH
from system_tools import ROOT
from transcripts import iter_page_steps

pytestmark = pytest.mark.slow
INIT = "comity init shop.example --address none"
EXPORT = "comity export exports/vendor --from customers.csv --to vendor.csv"
PROMPT = "or type skip: "
PARTNER_TERMS = re.compile(r"vot(e|ing)|quorum|epoch|coalition|\btier", re.IGNORECASE)


@dataclass
class Shop:
    """A directory with the example's table, in which commands run with `COMITY_HOME` set."""

    folder: Path

    def _start(self, command: str, **streams: int) -> ComityProcess:
        # A dumb terminal gets no progress line, which would be erased anyway.
        variables = build_clean_environment(COMITY_HOME=str(self.folder / "node"), TERM="dumb")
        return ComityProcess(
            shlex.split(command, comments=True)[1:], variables, folder=self.folder, **streams
        )

    def type(self, command: str, *answers: str, status: int = 0) -> str:
        """Run a command in a pseudo-terminal, give one answer to each review prompt, and return what it printed."""
        master, slave = pty.openpty()
        output = ""
        remaining = list(answers)
        with self._start(command, stdin=slave, stdout=slave, stderr=slave) as process:
            while process.poll() is None or select.select([master], [], [], 0)[0]:
                if select.select([master], [], [], 0.05)[0]:
                    output += os.read(master, 4_096).decode()
                    if output.endswith(PROMPT):
                        # An unexpected prompt gets the end of input, which aborts the command.
                        os.write(master, f"{remaining.pop(0)}\n".encode() if remaining else b"\x04")
        os.close(master)
        os.close(slave)
        assert (process.returncode, remaining) == (status, []), output
        return output

    def run_script(self, command: str, status: int = 0) -> str:
        with self._start(command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE) as process:
            output = "".join(process.communicate(timeout=120))
        assert process.returncode == status, output
        return output

    @property
    def is_node_running(self) -> bool:
        return is_node_process_running(self.folder / "node")

    def read_columns(self, name: str = "vendor.csv") -> dict[str, list[str]]:
        if not (self.folder / name).exists():
            return {}
        header, *rows = csv.reader((self.folder / name).read_text().splitlines())
        return {column: [row[index] for row in rows] for index, column in enumerate(header)}


@pytest.fixture
def new_shop(temp_dir: Path) -> Iterator[Shop]:
    shutil.copy(ROOT / "examples/exporter/customers.csv", temp_dir)
    shop = Shop(temp_dir)
    yield shop
    if shop.is_node_running:
        shop.run_script("comity node stop")


def read_readme_commands() -> list[str]:
    block = re.findall(r"^```sh\n(.*?)^```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)[0]
    return [line.partition("  #")[0] for line in block.splitlines() if line.startswith("comity ")]


def test_readme_example_ends_with_a_verified_file_and_prints_at_most_200_words(new_shop):
    init, export, verify = read_readme_commands()
    output = new_shop.type(init) + new_shop.type(export, "")
    (fingerprint,) = re.findall(r"--fingerprint (\w+)", output)
    verify = verify.replace("FINGERPRINT", fingerprint)
    assert verify in output
    verdict = new_shop.type(verify)
    output += verdict + new_shop.type("comity node stop")

    source = new_shop.read_columns("customers.csv")
    assert new_shop.read_columns() == {name: source[name] for name in ("plan", "orders")}
    assert verdict.startswith("Verified: vendor.csv")
    assert len(output.split()) <= 200, output
    assert not PARTNER_TERMS.search(output), output


def test_readme_example_matches_the_quickstart_and_the_help(new_shop):
    steps = iter_page_steps((ROOT / "docs/quickstart.md").read_text())
    typed = [step.command for step in steps if step.command.startswith("comity ")]
    init, export, verify = read_readme_commands()
    assert typed[:3] == [init, export, verify]
    help_text = " ".join(new_shop.run_script("comity --help").split())
    assert f"{init} {export.partition(' --bundle')[0]}" in help_text


def test_quickstart_shows_the_real_output(new_shop):
    fingerprint = ""
    for step in iter_page_steps((ROOT / "docs/quickstart.md").read_text()):
        if not step.command.startswith("comity "):
            continue
        answers = [""] if any("Press Enter" in line for line in step.expected_lines) else []
        output = new_shop.type(step.command.replace("FINGERPRINT", fingerprint), *answers)
        fingerprint = next(iter(re.findall(r"--fingerprint (\w+)", output)), fingerprint)
        output = re.sub(r"\b[0-9a-f]{16}\b", "RECORD", re.sub(r"[0-9a-f]{64}", "FINGERPRINT", output))
        step.assert_output_matches(output.replace(str(new_shop.folder), "/home/me/shop"))


def test_a_script_neither_starts_the_node_nor_reviews_the_columns(new_shop):
    output = new_shop.run_script(INIT)
    output += new_shop.run_script(EXPORT, status=3)
    new_shop.type(f"{EXPORT} --json", status=3)
    assert not new_shop.is_node_running

    output += new_shop.run_script("comity node start --detach")
    output += new_shop.run_script(EXPORT, status=1)
    assert new_shop.read_columns() == {}
    output += new_shop.run_script("comity policy review --yes") + new_shop.run_script(EXPORT)
    assert list(new_shop.read_columns()) == ["plan", "orders"]

    # The everyday commands of a single organization don't mention how partners decide.
    for command in ("why", "uses", "lineage show", "lineage export --out a.bundle"):
        output += new_shop.run_script(f"comity {command} exports/vendor")
    for command in ("node status", "node doctor", "why exports/vendor.email", "audit-mode start 'marts/**'"):
        output += new_shop.run_script(f"comity {command}")
    intent = re.findall(r"\b[0-9a-f]{12}$", new_shop.run_script("comity intent list"), re.MULTILINE)[0]
    for command in (
        f"intent show {intent}",
        f"decision show {intent}",
        "intent explain --asset exports/vendor",
    ):
        output += new_shop.run_script(f"comity {command}")
    output += new_shop.run_script("comity audit --out report")
    # The last line is the command that verifies the report.
    output += new_shop.run_script(f"{output.splitlines()[-1]} --accept enforced")
    output += new_shop.run_script(f"comity verify a.bundle --fingerprint {'0' * 64}", status=1)
    assert not PARTNER_TERMS.search(output), output


def test_a_node_that_has_run_is_not_started_again(new_shop):
    for command in (INIT, "comity node start --detach", "comity node stop"):
        new_shop.run_script(command)
    new_shop.type(EXPORT, status=3)
    assert not new_shop.is_node_running


def test_a_node_with_partners_is_not_started(new_shop):
    home = create_coalition(new_shop.folder, (NORTH, SOUTH))[NORTH]
    new_shop.type(f"{EXPORT} --home {home.path}", status=3)
    assert not home.process_lock.exists()


def test_the_review_sends_only_what_the_user_chose(new_shop):
    new_shop.run_script(INIT)
    policy = new_shop.folder / "comity/policy.toml"
    original = policy.read_text()
    new_shop.type(EXPORT, "skip", status=1)
    assert (new_shop.read_columns(), policy.read_text()) == ({}, original)

    # The review would publish this edit too, so it isn't offered.
    policy.write_text(original.replace('"*email", ', ""))
    assert PROMPT not in new_shop.type(EXPORT, status=1)
    policy.write_text(original)

    new_shop.type(EXPORT, "withhold orders", "")
    assert list(new_shop.read_columns()) == ["plan"]
