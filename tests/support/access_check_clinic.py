"""A clinic with sealed tables, full nodes, and real files, for testing every use that needs an access check.

The clinic has its own coalition, named `home`. It also transfers a table from the other clinic in its region into an
alliance with an institute. Only the `home` policy requires an approval for each version of `result`.
"""

from __future__ import annotations

import hashlib
import itertools
import shutil
from dataclasses import dataclass, field, replace

import pandas as pd
import trio

import comity
from agents import CredentialHolder, create_query_member
from alliances import build_recognition_entry, publish_cross_transition
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.state_machines.releases import sign_version_release_decline
from comity.attestation.state_machines.voucher_signing import build_vouched_state
from comity.node.access_checks.request import list_step_permits
from comity.node.access_checks.sending import require_sendable
from comity.node.api import key_routes, share_routes
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, ReadRequest, StartRequest
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.key_transport import KeysRequest, KeyUnwrapper, Recipient
from comity.node.client.problems import RequestRefusedError
from comity.node.client.subject_client import fetch_permit_values
from comity.node.core.service import CoalitionService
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
from command_line import run_comity as command
from in_process_nodes import create_signing_context
from script_clinic import _CODE, run_copy_step, run_source_step
from sealed_study import fetch_decryption_keys
from study_coalitions import INSTITUTE, NORTH, SOUTH, build_asset_rule, build_policy_toml, wait_until_truthy

OTHER_COALITION_ID = hashlib.sha256(b"a coalition that the region's data may cross into").digest()
FILTER_LIST_ANNOTATIONS = (
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=id, list=people, within_days=0)")'
)
PSEUDONYM_ANNOTATIONS = '@mode("restrict") @reason("ids") @obliges("pseudonym(columns=id)")'
HOME_RULES = "".join(
    build_asset_rule(name, FILTER_LIST_ANNOTATIONS) for name in ("regional", "result", "summary", "begun")
)
HOME_RULES += build_asset_rule("summary", PSEUDONYM_ANNOTATIONS)


def build_release_entry(data_class, more="", to=INSTITUTE):
    return f'[[releases]]\ndata_class = "{data_class}"\nrecipients = ["{to}"]\n{more}\n'


def build_clinic_policy(to=INSTITUTE):
    # An exact entry stops a derived table from inheriting sealing.
    unsealed = dict.fromkeys(("*/summary", "*/begun", "*/**"), "internal")
    classes = {"*/regional": "shared", "*/result": "result"} | unsealed
    officer = 'approvals = ["officer"]\n'
    releases = build_release_entry("shared", officer, to) + build_release_entry(
        "result", f"{officer}each_version = true", to
    )
    return 'sealed = ["shared", "result"]\n' + build_policy_toml(classes, more=releases)


REGION_POLICY = build_policy_toml(
    dict.fromkeys(("*/source", "*/regional", "*/result"), "regional"),
    more=build_release_entry("regional") + build_release_entry("regional", to=NORTH),
)
ALLIANCE_ASSET_CLASSES = {"*/regional": "pooled", "*/result": "pooled", "*/pooled/*": "pooled"}


@dataclass
class TrialVersions:
    """The asset versions that one trial uses, identified by the IDs of their records in the alliance."""

    plain: str
    copied_result: str
    waiting_result: str
    earlier: str
    later: str

    @property
    def subjects(self):
        return self.plain, self.copied_result, self.waiting_result, self.earlier


@dataclass
class AccessCheckClinic:
    harness: object
    services: dict = field(default_factory=dict)
    """The running service for each pair of member name and coalition name."""
    requests: list = field(default_factory=list)
    """The key requests that the institute has sent."""
    numbers: itertools.count = field(default_factory=itertools.count)

    def set_up(self, monkeypatch):
        self._install_spies(monkeypatch)
        harness = self.harness
        self.north, self.south = create_query_member(harness, NORTH), harness.member(SOUTH)
        self.institute = harness.member(INSTITUTE)
        harness.create_coalition("region", [self.north, self.south], REGION_POLICY)
        harness.create_coalition("home", [self.north], build_clinic_policy(), HOME_RULES)
        recognition_entry = build_recognition_entry(harness, self.north, "region", 'regional = "pooled"')
        self.in_alliance = build_policy_toml(ALLIANCE_ASSET_CLASSES, more=recognition_entry)
        self.alliance = harness.create_coalition("alliance", [self.institute, self.north], self.in_alliance)
        self.north.comity("node", "backup", harness.directory / "first.backup")
        self.store = comity.Files(
            self.north.home / "data",
            exchange={INSTITUTE: harness.directory / "shared"},
            publish=["regional", "result"],
        )
        publish_cross_transition(self.north, "region", OTHER_COALITION_ID.hex(), "*/**")
        self.consent_to_transfer()
        self.officer, self.agent = (
            CredentialHolder.create(self.north, "person"),
            CredentialHolder.create(self.north, "agent"),
        )
        self.officer.issue_credential(
            "--class", "officer", "--action", "approve", "--asset", "*/**", "--coalition", "home"
        )
        self.issue_agent_credentials()
        self.share_assets()
        self.write_withdrawal_list()
        self.approval = None
        self.agreements = {}
        return self

    def _install_spies(self, monkeypatch):
        original_init = CoalitionService.__init__
        original_fetch_keys = key_routes._fetch_keys_from_writer

        def init_and_register_service(service, core, runner):
            original_init(service, core, runner)
            self.services[core.identity.member, core.name] = service

        async def record_key_request(service, writer, request):
            self.requests.append(request)
            return await original_fetch_keys(service, writer, request)

        self._ask_writer = original_fetch_keys
        monkeypatch.setattr(CoalitionService, "__init__", init_and_register_service)
        monkeypatch.setattr(key_routes, "_fetch_keys_from_writer", record_key_request)

    def run_in_event_loop(self, function, *arguments):
        return trio.from_thread.run(function, *arguments, trio_token=self.harness._token)

    def call_with_core(self, member, coalition, function):
        service = self.services[member, coalition]
        return self.run_in_event_loop(service.call, function, service.core)

    def wait_for_record(self, record, coalition="region"):
        wait_until_truthy(
            lambda: self.call_with_core(
                NORTH, coalition, lambda core: core.record_set.get(bytes.fromhex(record))
            )
        )

    # Actions by people

    def consent_to_transfer(self):
        self.crossing = publish_cross_transition(self.south, "region", self.alliance, "*/regional")
        self.wait_for_record(self.crossing)

    def consent_to_release(self, asset):
        if asset not in self.agreements:
            arguments = (
                "release",
                "approve",
                f"{NORTH}/{asset}",
                "--to",
                INSTITUTE,
                "--home",
                self.south.home,
            )
            self.agreements[asset] = command(*arguments, "--json", status=None).json["record"]
            self.wait_for_record(self.agreements[asset])

    def share_assets(self, *arguments):
        for asset in ("regional", "result"):
            self.north.comity("share", asset, "--coalition", "alliance", *arguments)

    def issue_agent_credentials(self):
        for coalition in ("home", "region", "alliance"):
            self.agent.issue_credential("--read", "regional", "--coalition", coalition)

    def run_release_as_officer(self, *arguments, status=0):
        officer = ("--key", self.officer.key, "--credential", self.officer.credential, "--coalition", "home")
        return command("release", *arguments, *officer, "--home", self.north.home, "--json", status=status)

    def write_withdrawal_list(self, *people):
        table = pd.DataFrame({"id": ["nobody", *people]})
        run_source_step(comity.Asset("people", subject="id"), table, home=self.north.home, store=self.store)

    def restart(self):
        self.harness.start(self.north)
        self.wait_for_peers()

    def wait_for_peers(self):
        for member, coalition in ((self.south, "region"), (self.institute, "alliance")):
            self.harness.wait_until_connected(self.north, coalition)
            self.harness.wait_until_connected(member, coalition)

    def change_policy(self, coalition, members, text, rules=""):
        before = self.services[NORTH, coalition].core.record_set.epoch.id
        self.harness.change_policy(coalition, members, text, rules)
        for member in members:
            wait_until_truthy(
                lambda member=member: self.services[member.name, coalition].core.record_set.epoch.id != before
            )

    @property
    def home(self):
        """The node directory paths for the clinic's own coalition."""
        home_coalition_id = self.services[NORTH, "home"].core.coalition.hex()
        return next(
            home
            for home in NodeDirectory(self.north.home).list_coalitions()
            if home_coalition_id.startswith(home.coalition.parent.name)
        )

    def advance_alliance_epoch(self):
        """Create a new epoch of the alliance by adding a purpose to its policy."""
        purpose = f'[[purposes]]\nname = "other_{next(self.numbers)}"\n'
        self.change_policy("alliance", [self.institute, self.north], self.in_alliance + purpose)

    def decline_release(self, version):
        """Sign and store the officer's decision to decline the release of a version.

        This bypasses the CLI, which can decline only a version that is awaiting approval.
        """
        signing = create_signing_context(self.home)
        identity = signing.load_holder_identity(
            self.officer.key, signing.load_credential(self.officer.credential)
        )
        record = sign_version_release_decline(
            identity, bytes.fromhex(self.find_home_record_id(version)), INSTITUTE, "no", now()
        )
        self.call_with_core(NORTH, "home", lambda core: core.admit_records([record]))

    def find_home_record_id(self, version):
        def find_counterpart_id(core):
            record = core.record_set.get(bytes.fromhex(version))
            return next(
                counterpart.id.hex()
                for other, counterpart in core.coalitions.find_counterpart_records(core, record)
                if other.name == "home"
            )

        return self.call_with_core(NORTH, "alliance", find_counterpart_id)

    # Setup that runs before a test changes an access condition

    def _build_table(self):
        return pd.DataFrame({"id": ["p1", "p2"], "ward": ["a", "b"], "number": next(self.numbers)})

    def _write_version(self, asset, *inputs):
        with comity.step(
            inputs=inputs, outputs=[asset], home=self.north.home, store=self.store, **_CODE
        ) as step:
            step.write(asset, self._build_table())
        return step.versions[0].record

    def _write_cross_coalition_version(self, asset):
        """Write a version of `asset` derived from the other clinic's table. Return its record ID in the alliance."""
        run_source_step("source", self._build_table(), home=self.south.home, store=self._south_store)
        store = replace(self.store, read_from={SOUTH: self._south_store.exchange})
        run_copy_step(f"{SOUTH}/source", asset, home=self.north.home, store=store, wait_max_s=15)
        return self.north.get_latest_version(asset, "alliance")["actuation"]

    @property
    def _south_store(self):
        return comity.Files(
            self.south.home / "data", exchange=self.harness.directory / "region", publish=["source"]
        )

    def prepare(self):
        """Create new versions and permits that pass the access checks for every use."""
        north = self.north
        plain = self._write_cross_coalition_version("regional")
        self.consent_to_release("regional")
        self.approval = (
            self.approval
            or self.run_release_as_officer("approve", "regional", "--to", INSTITUTE).json["record"]
        )
        assert self._attempt_copy("regional", plain)
        results = []
        self.approvals = []
        for is_copied in (True, False):
            self._write_version("result", "regional")
            self.consent_to_release("result")
            results.append(north.get_latest_version("result", "alliance")["actuation"])
            if not is_copied:
                self._drop_shared_file(results[1])
            self.approvals += self.run_release_as_officer("approve", "result", "--yes").json["records"]
            assert not is_copied or self._attempt_copy("result", results[0])
        self._write_version("spare", "regional")
        earlier = north.get_latest_version("spare", "home")["actuation"]
        self.versions = TrialVersions(plain, *results, earlier, self._write_version("spare"))
        self.frames = {}
        self.refusals = {}
        for asset in ("regional", "result"):
            permit = self.institute.step(f"pooled/{asset}", f"{NORTH}/{asset}")
            assert fetch_decryption_keys(self.institute, permit, f"{NORTH}/{asset}")
            self.frames[asset] = self.requests[-1]
        assert self.frames["result"].versions == (bytes.fromhex(results[0]),)
        self.request_permits()
        self.content = open_if_sealed(north.home / "data/regional.parquet")
        self.crossed = self.call_with_core(NORTH, "region", self._build_voucher_subject)
        assert self.agent.query_rows("SELECT ward FROM regional")
        self.extract_permits = self._list_extract_permit_ids()

    def _drop_shared_file(self, version):
        """Delete a version's shared file, so that the node doesn't release the version within a second of approval."""
        body = self.call_with_core(
            NORTH, "alliance", lambda core: core.record_set.get(bytes.fromhex(version)).body
        )
        SharedFileStore(NodeDirectory(self.north.home).shared_files, 0).get_version_path(body).unlink()

    def request_permits(self):
        north = self.north
        self.permit = north.step([OutputSpec("summary", columns=["id"])], "regional")
        self.begun = north.step([OutputSpec("begun", columns=["id"])], "regional")
        self.start_of_begun = north.bridge.start_output(StartRequest(self.begun.intent, "begun")).start
        self.values_under = self.permit

    def _build_voucher_subject(self, core):
        (head,) = core.store.list_heads(f"{NORTH}/regional", "", coalition=core.coalition)
        record = core.record_set.get(head.actuation)
        state = build_vouched_state(
            core.record_set, core.record_set.get_governance(), VerifiedInput(record, record.header.governance)
        )
        return VoucherCandidate((record.id,), state, f"{SOUTH}/above", "study")

    # The uses, which `attempt_use` looks up by name. Each returns a true value if the recipient received something.

    def attempt_use(self, use):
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

    def _attempt_copy(self, asset, version):
        file = self.harness.directory / f"shared/{NORTH}/{asset}.parquet"
        copies = self.store.get_partner_copies(NORTH, AssetPartition((asset,)))
        shutil.rmtree(file.parent, ignore_errors=True)
        copies.write_copies(self.north.bridge, version, None, read_sidecar(copies.source_path))
        assert not file.exists() or file.read_bytes().startswith(MAGIC)
        return file.exists()

    def copy(self):
        return self._attempt_copy("regional", self.versions.plain)

    def result_copy(self):
        return self._attempt_copy("result", self.versions.waiting_result)

    def own_key(self):
        return fetch_decryption_keys(self.north, self.permit, "regional")

    def partner_key(self, asset="regional"):
        """Resend the institute's earlier key request, regardless of what its node has learned since."""
        return self.run_in_event_loop(
            self._ask_writer, self.services[INSTITUTE, "alliance"], NORTH, self.frames[asset]
        )

    def result_key(self):
        return self.partner_key("result")

    def fetch(self, asset="regional"):
        """Request the shared file as the institute, under its earlier permit, and check whether sealed data arrives.

        The only acceptable reason for a refusal is a failed access check.
        """
        frame = self.frames[asset]
        service = self.services[INSTITUTE, "alliance"]
        range_request = FileRangeRequest(frame.permit, frame.versions, records=frame.records)
        response = self.run_in_event_loop(
            share_routes._fetch_range_from_writer, service, NORTH, range_request
        )
        if isinstance(response, ProblemFrame):
            assert response.code not in ("shared_file_missing", "version_replaced", "transfer_broken"), (
                response
            )
            raise RequestRefusedError(response.code, response.detail)
        return bytes(parse_file_range_response(response, 0)[1]).startswith(MAGIC)

    def result_fetch(self):
        return self.fetch("result")

    def values(self):
        values = fetch_permit_values(self.north.bridge, self.values_under.intent)
        return values.keys or values.lists

    def look(self):
        result = self.run_release_as_officer("show", "result", status=None)
        return result.status == 0 and "p1" in result.output

    def _list_extract_permit_ids(self):
        def list_latest_permit_ids(core):
            (request,) = core.coalitions.agent_requests.list_with_reusable_permits(
                f"spiffe://{NORTH}/{self.agent.name}", 1
            )
            return [
                step_permit.permit.id
                for step_permit in list_step_permits(core, bytes.fromhex(request.intents[0]))
            ]

        return self.call_with_core(NORTH, "alliance", list_latest_permit_ids)

    def extract(self):
        """Run an agent query, and check whether it returned rows under the same permit as during setup."""
        return self.agent.call_tool("query", sql="SELECT ward FROM regional").get("rows") and (
            self._list_extract_permit_ids() == self.extract_permits
        )

    def voucher(self):
        """Request this clinic's voucher signature as the other clinic, and check whether the signature is returned."""
        service = self.services[SOUTH, "region"]
        epoch = service.core.record_set.epoch
        entries = (self.crossed.compute_entry_digest(OTHER_COALITION_ID),)
        expires_at = service.core.clock.now() + 3_600
        statement = VoucherStatement(
            epoch.coalition, epoch.id, OTHER_COALITION_ID, SOUTH, entries, expires_at, ()
        )
        response = self.run_in_event_loop(
            service.request_from_member, NORTH, encode_frame(VoucherRequestFrame(statement, (self.crossed,)))
        )
        return bool(response) and isinstance(decode_response(response), RecordsFrame)

    def delivery(self):
        def send(core):
            version = core.record_set.get(bytes.fromhex(self.versions.plain))
            require_sendable(core, NodeDirectory(self.north.home), version, is_second_run=True)
            return True

        return self.call_with_core(NORTH, "alliance", send)

    def rollback(self):
        reader = self.north.reader("home")
        reader.publish_verification(VerificationRequest(self.versions.later, "failed"))
        state = wait_until_truthy(
            lambda: reader.list_version_reports(self.versions.later)["state"].replace("promoted", "")
        )
        return state == "rolled_back" and reader.get_lineage("spare")["target"] == self.versions.earlier

    def start(self):
        return self.north.bridge.start_output(StartRequest(self.permit.intent, "summary")).start

    def finish(self):
        request = MaterializationRequest(
            self.begun.intent, self.start_of_begun, "begun", "0" * 64, 1, "text/csv", columns=["id"]
        )
        return self.north.bridge.record_materialization(request).actuation
