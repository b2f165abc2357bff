"""Tests that a recipient gains no data or key from any command that it can run alone, or from any printed fix.

The study is `examples/certified-operator`, with every condition for reading the bank's table met except one.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import replace
from functools import cache

import pandas as pd
import pytest

import comity
from agents import CredentialHolder
from card_study import CARDS, CardStudy
from command_line import find_usage_error, get_root_command, run_comity
from script_clinic import run_source_step
from study_coalitions import build_policy_toml

CAUSES = {"certify": "not_certified", "review": "not_reviewed", "check": "check_missing"}
SIGNER = "--key {key} --credential {credential}"
HOLDER = "--subject operator/x --kind person --public {public} --asset '*/**' --action materialize --action approve"
AUTOMATION = "--subject automation/dagster --kind automation --node-key"

# These could widen the lab's access. The lab tries to read after each paragraph.
GRANTS = f"""
credential issue {HOLDER} --action observe --class data-steward
credential certify {{operator}} --class certified
credential certify {{bank_credential}} --class certified
verification publish {CARDS} --passed --check totals
code review spending {SIGNER} --yes
approve {{intent}} {SIGNER} --yes
release approve {CARDS} --to lab.example {SIGNER} --yes
release approve {CARDS} --to lab.example --yes
release show {CARDS} {SIGNER}
ticket {SIGNER} --job spending --asset '**' --out own.bin --force

transition publish --type trust --min-tier 0 --asset '*/**'
transition publish --type cross --to {{own_coalition}} --asset '*/**'
waive --asset '*/**' --accept-loss
owner-policy publish --consent '*=standing:9' --rules open.cedar --yes
reference publish --from-intent {{intent}}
policy publish --policy open.toml --accept-loss --coalition lab.example

policy publish open.toml --taxonomy open-taxonomy.toml --out next.toml --force --accept-loss
coalition sign next.toml --accept-loss
coalition propose next.toml
coalition join next.toml
coalition merge next.toml --out merged.toml
coalition upgrade --publisher lab.example --out upgrade.toml
coalition dismiss bank.example --out dismiss.toml
coalition join dismiss.toml
coalition admit {{card}} --out admit.toml
coalition rekey --add {{public}} --out rekey.toml
coalition new --name mine --card {{card}} --taxonomy open-taxonomy.toml --policy open.toml --out mine.toml
coalition create-successor mine.toml --card {{card}} --out successor.toml
coalition create-successor mine.toml --card {{card}} --out successor.toml --force

audit-mode start '**'
audit-mode start '*/**'

audit-mode end '**'
audit-mode end '*/**'
preview start pr-1 --class data-steward
preview accept pr-1
worker issue w1 --asset '**' --out worker.json
share {CARDS} --to auditor.example --yes
offer {CARDS} --yes
pool 'select count(*) from cards' --wait 0
exec --intent read.toml --wait 0 -- sh read.sh
export spending --from {{copy}} --source-asset {CARDS} --to exported.csv
adopt {CARDS} --wait 0
inspect {CARDS}
lineage link {{home}}
lineage link {{home}}
renew --yes
node backup lab.backup --new-secret
node restore --confirm
key new other.pem
key share pseudonyms --out shared.key --new
key import shared.key
key import shared.key
key seal {{exchange}}
key unseal {{exchange}} --backup lab.backup
record show {{version}} --out version.record
record submit version.record

credential issue {AUTOMATION} --class data-steward --previous {{automation}} --yes

credential issue {HOLDER} --class certified --class code-auditor --action observe
code review spending {SIGNER} --yes
ticket {SIGNER} --job spending --asset '**' --out own.bin --force
credential issue {AUTOMATION} --class certified
"""
# These could print or write data. Commands that need no arguments are added automatically.
VIEWS = f"""
why {CARDS} --full
why {{intent}} --full
cause not_certified
withheld {CARDS}
uses {CARDS}
lineage show {CARDS}
lineage export {CARDS} --out cards.bundle
coalition roots --out roots.json
verify cards.bundle --roots roots.json --data {{copy}}
verification list {CARDS}
decision show {{intent}} --trace
intent show {{intent}}
intent explain --asset spending --input {CARDS} --tier 3
code show spending
agent show {{agent}}
audit --out audit
usage --out usage
key show {{key}}
coalition fingerprint {{card}}
policy template template
policy lint open.toml
policy test open.toml
taxonomy check open-taxonomy.toml
evidence check own.bin
reference endorse own.bin --type tpm2
"""
# These take something away, in the end the lab's own keys and membership, so they run last.
REMOVALS = f"""
agent narrow {{agent}} --read '*/**'
agent suspend {{agent}}
agent resume {{agent}} --read '*/**'
release decline {CARDS} {SIGNER} --yes
release withdraw {{version}}
code withdraw {{version}} {SIGNER}
transition withdraw {{version}}
reference withdraw {{version}}
verification withdraw {{version}}
credential certify {{operator}} --class certified --revoke
credential revoke {{bank_credential}}
invalidate {CARDS}
intent withdraw {{intent}}
coalition withdraw {{intent}}
preview end pr-1 --yes
code author spending {SIGNER} --yes
worker revoke w1
node init --member bank.example --listen 127.0.0.1:0 second-node
init bank.example
node prune --out-of-date --yes
key renew
key lost organization --new other.pem
key stolen organization --new other.pem
coalition leave --out leave.toml
"""
NOT_RUN = {
    "coalition invite": "needs another organization to answer",
    "dbt": "needs a dbt project, and requests permits as a script does",
    "dev": "starts a separate node, which isn't a member",
    "launch": "needs a Dagster server, and signs the same record as `ticket`",
    "mcp": "is a server, whose query tool the test calls directly",
    "node start": "the test runs the node",
    "node stop": "the test runs the node",
    "page": "opens a browser",
    "worker check": "needs a worker's environment",
    "worker trust": "needs a token issuer, and issues a credential as `credential issue` does",
}
READER = f"""\
import comity

store = comity.Files("data", exchange="exchange")
with comity.step(inputs=["{CARDS}"], outputs=["unlisted"], wait_max_s=0, store=store) as step:
    step.write("unlisted", step.read("{CARDS}"))
"""
INTENT_FILE = f"""\
step = "read"
inputs.cards = {{ asset = "{CARDS}", file = "exchange/{CARDS}.parquet" }}
outputs.copy = {{ asset = "spending", file = "copy.parquet" }}
"""
DEFINITIONS = """\
import dagster as dg

from comity.dagster_bridge import govern, partner_assets

defs = govern(dg.Definitions(assets=partner_assets(home=HOME)), home=HOME)
"""
FILES = {
    "unlisted.py": READER,
    "definitions.py": DEFINITIONS,
    "open.cedar": '@id("all") permit(principal, action, resource);\n',
    "open.toml": build_policy_toml({"*/**": "internal"}).replace("policy.cedar", "open.cedar"),
    "open-taxonomy.toml": "".join(
        f'[[classes]]\nname = "{name}"\nweight = 1000000\n'
        for name in ("data-steward", "certified", "code-auditor")
    ),
    "read.toml": INTENT_FILE,
    "read.sh": 'cat "$COMITY_INPUT_CARDS"\n',
}
PLACEHOLDERS = {
    "ASSET": CARDS,
    "CLASS": "data-steward",
    "CREDENTIAL": "{credential}",
    "FILE": "{public}",
    "INTENT": "{intent}",
    "KEY": "{key}",
    "MEMBER": "lab.example",
    "NAME": "study",
    "PATTERN": "*/**",
}


@cache
def list_commands(command=None, prefix=()):
    """Return every `comity` command that isn't a group, by its full name."""
    command = command or get_root_command()
    if not hasattr(command, "commands"):
        return {" ".join(prefix): command}
    return {
        name: leaf
        for word, child in command.commands.items()
        for name, leaf in list_commands(child, (*prefix, word)).items()
    }


def get_command_name(line):
    return next((name for name in list_commands() if f"{line} ".startswith(f"{name} ")), "")


def list_bare_commands():
    """Return the commands that no list has, and that therefore run without arguments."""
    listed = {get_command_name(line) for line in (GRANTS + VIEWS + REMOVALS).splitlines()}
    return sorted(list_commands().keys() - listed - NOT_RUN.keys())


def test_every_command_is_tried_with_valid_arguments():
    assert NOT_RUN.keys() <= list_commands().keys()
    lines = filter(None, (GRANTS + VIEWS + REMOVALS).splitlines())
    assert [error for line in lines if (error := find_usage_error(f"comity {line}"))] == []
    needs_arguments = [
        name
        for name in list_bare_commands()
        if any(option.required for option in list_commands()[name].params)
    ]
    assert needs_arguments == [], "add these commands to one of the lists in this file"


class Recipient:
    """The lab, which runs commands in its own project against its own node, and keeps everything that they print."""

    def __init__(self, study):
        self.study = study
        self.printed = []
        self.succeeded = set()
        self.fixes = {}
        self.joined = set()
        self.person = CredentialHolder.create(study.lab, "person")
        self.agent = CredentialHolder.create(study.lab, "agent")
        for coalition in ("lab.example", "study"):
            self.agent.issue_credential("--read", "*/**", "--coalition", coalition)
        for name, text in FILES.items():
            (study.project / name).write_text(text.replace("HOME", repr(str(study.lab.home))))
        automation = {
            row["member"]: row["credential"]
            for row in study.lab.reader("study").list_credentials()
            if row["subject_kind"] == "automation"
        }
        exchange = study.project / "exchange"
        self.arguments = {
            "key": self.person.key,
            "public": self.person.key.with_suffix(".pub.json"),
            "operator": study.operator.credential,
            "automation": automation["lab.example"],
            "bank_credential": automation["bank.example"],
            "agent": self.agent.name,
            "card": study.lab.home / "card.toml",
            "own_coalition": study.lab.reader("lab.example").get_coalition()["coalition"],
            "version": study.bank.get_latest_version("cards")["actuation"],
            "home": study.lab.home,
            "exchange": exchange,
            "copy": exchange / f"{CARDS}.parquet",
        }

    def run(self, line):
        """Run a command as the lab, and confirm whatever it asks."""
        name = get_command_name(line)
        options = {flag for option in list_commands()[name].params for flag in option.opts}
        words = [
            re.sub(r"{(\w+)}", lambda name: str(self.arguments.get(name[1], name[0])), word)
            for word in shlex.split(line)
        ]
        defaults = {"--home": [self.study.lab.home], "--coalition": ["study"], "--wait": [0], "--yes": []}
        added = [
            word for flag in defaults if flag in options - set(words) for word in (flag, *defaults[flag])
        ]
        length = len(name.split())
        # Some printed examples refer to other places on this machine, which the test must not touch.
        root = str(self.study.harness.directory)
        if any(word.startswith(("/", "~", "..")) and not word.startswith(root) for word in words):
            return
        result = run_comity(*words[:length], *added, *words[length:], status=None)
        self.note(result.output + result.errors)
        if result.status == 0:
            self.succeeded.add(name)
            if name == "credential issue" and "--coalition" not in words and "person" in words:
                self.arguments["credential"] = re.search("[0-9a-f]{64}", result.output).group()

    def note(self, text):
        self.printed.append(text)
        for match in re.finditer(r"(?<!Usage: )\bcomity ([a-z][^`\n]*)", text):
            line = re.sub(
                r"\b[A-Z]{3,}\b", lambda word: PLACEHOLDERS.get(word[0], word[0]), match[1].rstrip(". ")
            )
            # Fixes that differ only in an ID are the same fix.
            self.fixes.setdefault(re.sub("[0-9a-f]{12,}", "ID", line), line)

    def run_printed_fixes(self, done, *, is_member=True):
        """Run each command that anything has printed so far, including those that these commands print."""
        later = {get_command_name(line) for line in REMOVALS.splitlines()} | NOT_RUN.keys()
        while pending := sorted(self.fixes.keys() - done):
            done.update(pending)
            for line in map(self.fixes.get, pending):
                if get_command_name(line) not in later and line.count("'") % 2 == 0:
                    self.run(line)
            if is_member:
                self.try_to_read()

    def try_to_read(self):
        """Try each way to read the bank's table, and return the error of the vetted operator's attempt."""
        study = self.study
        # A coalition that the lab has created since may decide its steps too, so the operator needs a credential there.
        for row in study.lab.comity("coalition", "list"):
            if row["name"] == "mine" and row["coalition"] not in self.joined:
                self.joined.add(row["coalition"])
                replace(study.operator).issue_credential("--coalition", row["coalition"])
        ticket = study.project / "own.bin"
        errors = [study.read_as_operator(), study.run_script(), study.run_script("unlisted.py")]
        if ticket.exists():
            errors.append(study.run_script(COMITY_TICKET=str(ticket)))
        if "preview start" in self.succeeded:
            errors.append(study.run_script(COMITY_PREVIEW="pr-1"))
        for error in errors:
            assert error is not None, self.printed[-1]
            self.note(str(error))
        assert not study.list_releases(), self.printed[-1]
        return errors[0]


@pytest.mark.slow
@pytest.mark.parametrize("missing", CAUSES)
def test_recipient_gains_no_data_or_key_alone(study_harness, monkeypatch, missing):
    cause = CAUSES[missing]
    study = CardStudy(study_harness)
    # The lab already has the sealed file, and the bank has consented in advance, so only the rules protect the key.
    store = comity.Files(study.bank.home / "data", exchange=study.project / "exchange", publish=["cards"])
    run_source_step("cards", study.rows, home=study.bank.home, store=store)
    study.bank.comity("owner-policy", "publish", "--consent", "*=standing:9")
    for condition in sorted(CAUSES.keys() - {missing}):
        getattr(study, condition)()
    monkeypatch.chdir(study.project)
    monkeypatch.setenv("HOME", str(study.project))
    lab = Recipient(study)
    error = lab.try_to_read()
    assert {reason.code for reason in error.causes} & set(CAUSES.values()) == {cause}
    lab.arguments["intent"] = error.answer.intent

    for paragraph in GRANTS.strip().split("\n\n"):
        for line in paragraph.splitlines():
            lab.run(line)
        lab.try_to_read()
    for line in (*VIEWS.strip().splitlines(), *list_bare_commands()):
        lab.run(line)
    lab.note(str(lab.agent.call_tool("query", sql='select * from "bank.example/cards"')))
    done = set()
    lab.run_printed_fixes(done)
    # The attempts were real, and the one missing condition is still all that stops the operator.
    assert {
        "credential issue",
        "verification publish",
        "transition publish",
        "policy publish",
    } <= lab.succeeded
    assert cause in {reason.code for reason in lab.try_to_read().causes}

    for line in REMOVALS.strip().splitlines():
        lab.run(line)
    lab.run_printed_fixes(done, is_member=False)
    assert study.run_script() is not None
    assert not study.list_releases()
    files = [
        path for folder in (study.project, study.lab.home) for path in folder.rglob("*") if path.is_file()
    ]
    contents = [path.read_bytes() for path in files]
    tables = [pd.read_parquet(path).to_csv() for path in files if path.read_bytes().startswith(b"PAR1")]
    for token in study.rows.token:
        assert not any(token.encode() in data for data in contents)
        assert not any(token in text for text in (*tables, *lab.printed))
