"""Sets up the bank, lab, and auditor of `examples/certified-operator` with real nodes in this process."""

from __future__ import annotations

import itertools
import runpy
import shutil
from pathlib import Path

import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_query_member
from node_barrier import settle
from script_clinic import run_source_step
from study_coalitions import build_policy_toml

EXAMPLE = Path(__file__).parents[2] / "examples/certified-operator"
CARDS = "bank.example/cards"
STUDY = ("--coalition", "study")


class CardStudy:
    """The example after the bank has written `cards`, and before anyone has met a condition for reading it."""

    def __init__(self, harness, rules=None):
        self._ticket_minutes = itertools.count(10)
        self.harness = harness
        self.bank = create_query_member(harness, "bank.example")
        self.lab = harness.member("lab.example")
        self.auditor = harness.member("auditor.example")
        members = [self.bank, self.lab, self.auditor]

        site = Path(shutil.copytree(EXAMPLE, harness.directory / "example"))
        if rules is not None:
            (site / "study.cedar").write_text(rules)
            (site / "study.toml").write_text((site / "study.toml").read_text().partition("[sentences]")[0])
        self.project = site / "lab"
        script = self.project / "spending.py"
        script.write_text(script.read_text().replace("wait_max_s=10", "wait_max_s=0"))

        cards = [word for member in members for word in ("--card", member.home / "card.toml")]
        files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "study.toml")
        self.bank.comity("coalition", "new", "--name", "study", *cards, *files, "--out", site / "c.toml")
        harness.join(site / "c.toml", members)
        harness.create_coalition("lab.example", [self.lab], build_policy_toml({"*/**": "internal"}))

        for member in (self.bank, self.lab):
            member.comity("node", "backup", harness.directory / f"{member.name}.backup")
        self.bank.comity("share", "cards", "--to", "lab.example")
        self.rows = pd.read_csv(site / "bank/cards.csv")
        run_source_step("cards", self.rows, home=self.bank.home, store=self.bank.home / "data")

        self.operator = CredentialHolder.create(self.lab, "person")
        for coalition in ("lab.example", "study"):
            self.operator.issue_credential("--coalition", coalition, "--delegations", 1)

    def certify(self, *options, status=0):
        arguments = (self.operator.credential, "--class", "certified", *options)
        return self.bank.comity("credential", "certify", *arguments, status=status)

    def check(self):
        self.bank.comity("verification", "publish", "cards", "--passed", "--check", "totals")

    def review(self):
        rights = ("--class", "code-auditor", "--action", "approve", "--asset", "lab.example/**")
        reviewer = CredentialHolder.create(self.auditor, "person").issue_credential(*rights)
        signer = ("--key", reviewer.key, "--credential", reviewer.credential, "--yes")
        self.auditor.comity("code", "review", "lab.example/spending", "--checkout", self.project, *signer)

    def sign_ticket(self):
        ticket = self.harness.directory / "ticket.bin"
        signer = ("--key", self.operator.key, "--credential", self.operator.credential)
        run = ("--job", "spending", "--asset", "**", "--out", ticket, "--force")
        # Two tickets with the same terms that are signed in the same second are one record.
        self.lab.comity("ticket", *signer, *run, "--minutes", next(self._ticket_minutes))
        return str(ticket)

    def run_script(self, name="spending.py", **variables):
        """Run one of the lab's scripts, and return the error that stopped its step, or `None` if the step ran."""
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.project)
            for variable, value in {"COMITY_HOME": str(self.lab.home), **variables}.items():
                patch.setenv(variable, value)
            try:
                runpy.run_path(str(self.project / name), run_name="__main__")
            except comity.StepError as error:
                return error
            finally:
                settle()
        return None

    def read_as_operator(self):
        return self.run_script(COMITY_TICKET=self.sign_ticket())

    def list_releases(self):
        """Return the bank's records of the files and keys that its node has sent."""
        return self.bank.list_records("study", "share_release")
