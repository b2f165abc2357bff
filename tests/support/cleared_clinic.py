"""A clinic whose sealed tables can be put to every use that needs clearance, with whole nodes and real files.

The clinic has rules of its own (`home`). It carries a table of its region's other clinic into an alliance with an
institute. Only the rules at home ask for the approval of each version of `result`.
"""

from __future__ import annotations

import hashlib
import itertools
import shutil
from dataclasses import dataclass, field, replace

import pandas as pd
import trio

import comity
from agents import Holder, serving
from alliances import agree, recognising
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.state_machines.releases import sign_version_release_decline
from comity.attestation.state_machines.voucher_signing import build_vouched_state
from comity.node.access_checks.request import list_step_permits
from comity.node.api import key_routes, share_routes
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, ReadRequest, StartRequest
from comity.node.client.key_transport import KeysRequest, KeyUnwrapper, Recipient
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import VerificationRequest
from comity.node.core.service import CoalitionService
from comity.node.data_subjects.subject_client import fetch_permit_values
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.signing.context import now
from comity.protocol.decision_inputs.vouchers import VoucherCandidate, VoucherStatement
from comity.protocol.exchange.file_ranges import FileRangeRequest, parse_file_range_response
from comity.protocol.exchange.frames import (
    ProblemFrame,
    RecordsFrame,
    VoucherRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.exchange.sealing import MAGIC
from comity.steps.storage.disk.asset_folder import read_sidecar
from comity.steps.storage.disk.sealed_files import open_if_sealed
from comity.steps.storage.interfaces import AssetPartition
from command_line import comity as command
from houses import hand_of
from scripted import _CODE, copy, make
from sealed_study import keys_for
from studies import INSTITUTE, NORTH, SOUTH, eventually, on, policy

ELSEWHERE = hashlib.sha256(b"a coalition that the region's data may cross into").digest()
LISTED = (
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=id, list=people, within_days=0)")'
)
PSEUDONYM = '@mode("restrict") @reason("ids") @obliges("pseudonym(columns=id)")'
HOME_RULES = "".join(on(name, LISTED) for name in ("regional", "result", "summary", "begun"))
HOME_RULES += on("summary", PSEUDONYM)


def release(data_class, more="", to=INSTITUTE):
    return f'[[releases]]\ndata_class = "{data_class}"\nrecipients = ["{to}"]\n{more}\n'


def at_home(to=INSTITUTE):
    classes = {"*/regional": "shared", "*/result": "result", "*/**": "internal"}
    officer = 'approvals = ["officer"]\n'
    releases = release("shared", officer, to) + release("result", f"{officer}each_version = true", to)
    return 'sealed = ["shared", "result"]\n' + policy(classes, more=releases)


IN_REGION = policy(
    dict.fromkeys(("*/source", "*/regional", "*/result"), "regional"),
    more=release("regional") + release("regional", to=NORTH),
)
IN_ALLIANCE = {"*/regional": "pooled", "*/result": "pooled", "*/pooled/*": "pooled"}


@dataclass
class Versions:
    """The subjects of one trial, by the ids of their records in the alliance."""

    plain: str
    copied_result: str
    waiting_result: str
    earlier: str
    later: str

    @property
    def subjects(self):
        return self.plain, self.copied_result, self.waiting_result, self.earlier


@dataclass
class ClearedClinic:
    here: object
    services: dict = field(default_factory=dict)
    """The running service of each member in each coalition."""
    requests: list = field(default_factory=list)
    """The institute's requests for keys."""
    numbers: itertools.count = field(default_factory=itertools.count)

    def found(self, monkeypatch):
        self._watch(monkeypatch)
        here = self.here
        self.north, self.south = serving(here, NORTH), here.member(SOUTH)
        self.institute = here.member(INSTITUTE)
        here.found("region", [self.north, self.south], IN_REGION)
        here.found("home", [self.north], at_home(), HOME_RULES)
        recognised = recognising(here, self.north, "region", 'regional = "pooled"')
        self.in_alliance = policy(IN_ALLIANCE, more=recognised)
        self.alliance = here.found("alliance", [self.institute, self.north], self.in_alliance)
        self.north.comity("node", "backup", here.place / "first.backup")
        self.store = comity.Files(
            self.north.home / "data",
            exchange={INSTITUTE: here.place / "shared"},
            publish=["regional", "result"],
        )
        agree(self.north, "region", ELSEWHERE.hex(), "*/**")
        self.agree_to_crossing()
        self.officer, self.agent = Holder.new(self.north, "person"), Holder.new(self.north, "agent")
        self.officer.issue(
            "--class", "officer", "--action", "approve", "--asset", "*/**", "--coalition", "home"
        )
        self.issue_agent()
        self.share()
        self.withdraw()
        self.approval, self.agreements = None, {}
        return self

    def _watch(self, monkeypatch):
        begin, ask = CoalitionService.__init__, key_routes._fetch_keys_from_writer

        def begun(service, core, runner):
            begin(service, core, runner)
            self.services[core.identity.member, core.name] = service

        async def asked(service, writer, request):
            self.requests.append(request)
            return await ask(service, writer, request)

        self._ask_writer = ask
        monkeypatch.setattr(CoalitionService, "__init__", begun)
        monkeypatch.setattr(key_routes, "_fetch_keys_from_writer", asked)

    def run(self, function, *arguments):
        return trio.from_thread.run(function, *arguments, trio_token=self.here._token)

    def in_core(self, member, coalition, function):
        service = self.services[member, coalition]
        return self.run(service.call, function, service.core)

    def knows(self, record, coalition="region"):
        eventually(
            lambda: self.in_core(NORTH, coalition, lambda core: core.record_set.get(bytes.fromhex(record)))
        )

    # People

    def agree_to_crossing(self):
        self.crossing = agree(self.south, "region", self.alliance, "*/regional")
        self.knows(self.crossing)

    def agree_to_copies(self, asset):
        if asset not in self.agreements:
            words = ("release", "approve", f"{NORTH}/{asset}", "--to", INSTITUTE, "--home", self.south.home)
            self.agreements[asset] = command(*words, "--json", status=None).json["record"]
            self.knows(self.agreements[asset])

    def share(self, *words):
        for asset in ("regional", "result"):
            self.north.comity("share", asset, "--coalition", "alliance", *words)

    def issue_agent(self):
        for coalition in ("home", "region", "alliance"):
            self.agent.issue("--read", "regional", "--coalition", coalition)

    def as_officer(self, *words, status=0):
        officer = ("--key", self.officer.key, "--credential", self.officer.credential, "--coalition", "home")
        return command("release", *words, *officer, "--home", self.north.home, "--json", status=status)

    def withdraw(self, *people):
        table = pd.DataFrame({"id": ["nobody", *people]})
        make(comity.Asset("people", subject="id"), table, home=self.north.home, store=self.store)

    def restart(self):
        self.here.start(self.north)
        self.meet()

    def meet(self):
        for member, coalition in ((self.south, "region"), (self.institute, "alliance")):
            self.here.until_all(self.north, coalition)
            self.here.until_all(member, coalition)

    def change(self, coalition, members, text, rules=""):
        before = self.services[NORTH, coalition].core.record_set.epoch.id
        self.here.change(coalition, members, text, rules)
        for member in members:
            eventually(
                lambda member=member: self.services[member.name, coalition].core.record_set.epoch.id != before
            )

    @property
    def home(self):
        """The files of the clinic's own coalition."""
        own = self.services[NORTH, "home"].core.coalition.hex()
        return next(
            home
            for home in NodeDirectory(self.north.home).list_coalitions()
            if own.startswith(home.coalition.parent.name)
        )

    def next_epoch(self):
        """The alliance gets one more purpose."""
        purpose = f'[[purposes]]\nname = "other_{next(self.numbers)}"\n'
        self.change("alliance", [self.institute, self.north], self.in_alliance + purpose)

    def decline(self, version):
        """The officer signs a decline. The command offers that only for a version that waits."""
        hand = hand_of(self.home)
        author = hand.load_holder_identity(self.officer.key, hand.load_credential(self.officer.credential))
        record = sign_version_release_decline(
            author, bytes.fromhex(self.at_home_id(version)), INSTITUTE, "no", now()
        )
        self.in_core(NORTH, "home", lambda core: core.admit_records([record]))

    def at_home_id(self, version):
        def twin(core):
            made = core.record_set.get(bytes.fromhex(version))
            return next(
                one.id.hex()
                for other, one in core.coalitions.find_counterpart_records(core, made)
                if other.name == "home"
            )

        return self.in_core(NORTH, "alliance", twin)

    # Before a condition is made true

    def _table(self):
        return pd.DataFrame({"id": ["p1", "p2"], "ward": ["a", "b"], "number": next(self.numbers)})

    def _write(self, asset, *inputs):
        with comity.step(
            inputs=inputs, outputs=[asset], home=self.north.home, store=self.store, **_CODE
        ) as step:
            step.write(asset, self._table())
        return step.versions[0].record

    def _carried(self, asset):
        """A version that is made from the other clinic's table."""
        make("source", self._table(), home=self.south.home, store=self._at_south)
        store = replace(self.store, read_from={SOUTH: self._at_south.exchange})
        copy(f"{SOUTH}/source", asset, home=self.north.home, store=store, wait_max_s=15)
        return self.north.version(asset, "alliance")["actuation"]

    @property
    def _at_south(self):
        return comity.Files(self.south.home / "data", exchange=self.here.place / "region", publish=["source"])

    def prepare(self):
        """Make new versions and permits, which are cleared for all uses."""
        north, plain = self.north, self._carried("regional")
        self.agree_to_copies("regional")
        self.approval = (
            self.approval or self.as_officer("approve", "regional", "--to", INSTITUTE).json["record"]
        )
        assert self._copy("regional", plain)
        results, self.approvals = [], []
        for is_copied in (True, False):
            self._write("result", "regional")
            self.agree_to_copies("result")
            results.append(north.version("result", "alliance")["actuation"])
            if not is_copied:
                self._drop_shared_file(results[1])
            self.approvals += self.as_officer("approve", "result", "--yes").json["records"]
            assert not is_copied or self._copy("result", results[0])
        self._write("spare", "regional")
        earlier = north.version("spare", "home")["actuation"]
        self.versions = Versions(plain, *results, earlier, self._write("spare"))
        self.frames, self.refusals = {}, {}
        for asset in ("regional", "result"):
            permit = self.institute.step(f"pooled/{asset}", f"{NORTH}/{asset}")
            assert keys_for(self.institute, permit, f"{NORTH}/{asset}")
            self.frames[asset] = self.requests[-1]
        assert self.frames["result"].versions == (bytes.fromhex(results[0]),)
        self.ask_for_permits()
        self.content = open_if_sealed(north.home / "data/regional.parquet")
        self.crossed = self.in_core(NORTH, "region", self._crossing)
        assert self.agent.rows("SELECT ward FROM regional")
        self.extract_permits = self._extract_permits()

    def _drop_shared_file(self, version):
        """The node would release an approved result within a second, unless it lacks the file."""
        body = self.in_core(NORTH, "alliance", lambda core: core.record_set.get(bytes.fromhex(version)).body)
        SharedFileStore(NodeDirectory(self.north.home).shared_files, 0).get_version_path(body).unlink()

    def ask_for_permits(self):
        north = self.north
        self.permit = north.step([OutputSpec("summary", columns=["id"])], "regional")
        self.begun = north.step([OutputSpec("begun", columns=["id"])], "regional")
        self.start_of_begun = north.bridge.start_output(StartRequest(self.begun.intent, "begun")).start
        self.values_under = self.permit

    def _crossing(self, core):
        (head,) = core.store.heads(f"{NORTH}/regional", "", coalition=core.coalition)
        made = core.record_set.get(head.actuation)
        state = build_vouched_state(
            core.record_set, core.record_set.get_governance(), VerifiedInput(made, made.header.governance)
        )
        return VoucherCandidate((made.id,), state, f"{SOUTH}/above", "study")

    # The uses. Each says whether the other side has received something.

    def tries(self, use):
        try:
            return bool(getattr(self, use)())
        except (NodeError, RequestRefusedError) as refusal:
            self.refusals[use] = str(refusal)
            return False

    def read(self):
        return self.north.bridge.verify_input(
            ReadRequest("", "regional", self.content.digest, self.content.size)
        ).admitted

    def check(self):
        return self.north.bridge.fetch_keys(
            KeysRequest(Recipient(KeyUnwrapper().public), to_check=self.versions.plain)
        ).wrapped

    def _copy(self, asset, version):
        file, copies = (
            self.here.place / f"shared/{NORTH}/{asset}.parquet",
            self.store.get_partner_copies(NORTH, AssetPartition((asset,))),
        )
        shutil.rmtree(file.parent, ignore_errors=True)
        copies.write_copies(self.north.bridge, version, None, read_sidecar(copies.source_path))
        assert not file.exists() or file.read_bytes().startswith(MAGIC)
        return file.exists()

    def copy(self):
        return self._copy("regional", self.versions.plain)

    def result_copy(self):
        return self._copy("result", self.versions.waiting_result)

    def own_key(self):
        return keys_for(self.north, self.permit, "regional")

    def partner_key(self, asset="regional"):
        """The institute's node sends its request again, whatever it knows by now."""
        return self.run(self._ask_writer, self.services[INSTITUTE, "alliance"], NORTH, self.frames[asset])

    def result_key(self):
        return self.partner_key("result")

    def fetch(self, asset="regional"):
        """The institute's node asks for the file under the same permit. Only clearance may refuse it."""
        frame, service = self.frames[asset], self.services[INSTITUTE, "alliance"]
        ask = FileRangeRequest(frame.permit, frame.versions, records=frame.records)
        answer = self.run(share_routes._fetch_range_from_writer, service, NORTH, ask)
        if isinstance(answer, ProblemFrame):
            assert answer.code not in ("shared_file_missing", "version_replaced", "transfer_broken"), answer
            raise RequestRefusedError(answer.code, answer.detail)
        return bytes(parse_file_range_response(answer, 0)[1]).startswith(MAGIC)

    def result_fetch(self):
        return self.fetch("result")

    def values(self):
        values = fetch_permit_values(self.north.bridge, self.values_under.intent)
        return values.keys or values.lists

    def look(self):
        shown = self.as_officer("show", "result", status=None)
        return shown.status == 0 and "p1" in shown.output

    def _extract_permits(self):
        def newest(core):
            (request,) = core.coalitions.agent_requests.list_with_reusable_permits(
                f"spiffe://{NORTH}/{self.agent.name}", 1
            )
            return [held.permit.id for held in list_step_permits(core, bytes.fromhex(request.intents[0]))]

        return self.in_core(NORTH, "alliance", newest)

    def extract(self):
        """Only rows count that come under the permit from before."""
        return self.agent.call("query", sql="SELECT ward FROM regional").get("rows") and (
            self._extract_permits() == self.extract_permits
        )

    def voucher(self):
        """The other clinic asks for this one's word."""
        service = self.services[SOUTH, "region"]
        epoch, entries = service.core.record_set.epoch, (self.crossed.entry(ELSEWHERE),)
        ends = service.core.clock.now() + 3_600
        statement = VoucherStatement(epoch.coalition, epoch.id, ELSEWHERE, SOUTH, entries, ends, ())
        answer = self.run(
            service.request_from_member, NORTH, encode_frame(VoucherRequestFrame(statement, (self.crossed,)))
        )
        return bool(answer) and isinstance(decode_response(answer), RecordsFrame)

    def rollback(self):
        reader = self.north.reader("home")
        reader.publish_verification(VerificationRequest(self.versions.later, "failed"))
        state = eventually(
            lambda: reader.list_version_reports(self.versions.later)["state"].replace("promoted", "")
        )
        return state == "rolled_back" and reader.get_lineage("spare")["target"] == self.versions.earlier

    def start(self):
        return self.north.bridge.start_output(StartRequest(self.permit.intent, "summary")).start

    def finish(self):
        form = MaterializationRequest(
            self.begun.intent, self.start_of_begun, "begun", "0" * 64, 1, "text/csv", columns=["id"]
        )
        return self.north.bridge.record_materialization(form).actuation
