"""Creates a developer's local node from the project's policy, and applies each later edit to the policy.

Reviews and sealing are removed from the policy. Each change to the rules becomes a new epoch.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.policy.rules import parse_rules
from comity.node.client.local_node import EXTERNAL_DOMAIN, LOCAL_ENVIRONMENT, POLICY_FILE, LocalNode
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import write_coalition_file
from comity.node.coalition.epoch_signing import sign_draft
from comity.node.coalition.governance_files import NamedPolicy, read_policies, read_taxonomy
from comity.node.coalition.initial_policy import TAXONOMY_FILE
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.node.maintenance.joining import join_coalition
from comity.node.maintenance.new_coalition import CoalitionOptions, create_coalition, sign_initial_authority
from comity.node.maintenance.new_node_directory import NodeDirectoryOptions
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import write_file
from comity.node.signing.context import SigningContext, make_passphrase_reader, now
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.decision_inputs.vouchers import VOUCHER
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName

KEY_VALIDITY_DAYS: Final = 3_650
"""Number of days for which a local node's keys are valid. They are never renewed."""
COALITION_NAME: Final = "local"
DEFAULT_MEMBER: Final = "local.test"
"""The organization name to use if the rules don't specify one. The `.test` domain is reserved (RFC 6761)."""
DEFAULT_PURPOSE: Final = "development"
"""The purpose of steps that don't specify one, if the policy lists no purposes."""
_DEFAULT_POLICY_TOML: Final = """\
name = "local"
rules = "policy.cedar"

[[assets]]
pattern = "*/**"
data_class = "data"
"""
_DEFAULT_POLICY_CEDAR: Final = """\
@id("assets") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""


def apply_project_policy(node: LocalNode) -> None:
    """Create the local node's directory, or start a new epoch with the project's current rules.

    Raises:
        `ConfigError`: if the rules contain an error. The message gives the file and line, and nothing is changed.
    """
    # Compute the digest first. If the files change while they are being read, the next step applies them again.
    digest = node.compute_rules_digest()
    home = NodeDirectory(node.home)
    if not home.config.exists() or digest != node.read_active_digest():
        member, new_coalition = _build_coalition_settings(node)
        if home.config.exists():
            _begin_next_epoch(home, member, new_coalition)
        else:
            _create_node_directory(home, member, new_coalition, audit_mode=not node.ruled)
    node.save_active_digest(digest)


def _create_node_directory(
    home: NodeDirectory, member: str, new_coalition: CoalitionOptions, *, audit_mode: bool
) -> None:
    # Build the node directory under a temporary name, so that it is either complete or absent.
    draft = NodeDirectory(home.path.with_name(f"{home.path.name}.new"))
    home.require_short_socket_path()
    shutil.rmtree(draft.path, ignore_errors=True)
    policy = new_coalition.policies[0].policy
    purpose = policy.purposes[0].name if policy.purposes else DEFAULT_PURPOSE
    listen = "/ip4/127.0.0.1/tcp/0"
    settings = NodeDirectoryOptions(
        member, "n1", listen, namespaces=(EXTERNAL_DOMAIN,), purpose=purpose, audit_mode=audit_mode
    )
    create_coalition(new_coalition, [(draft, settings)])
    draft.path.rename(home.path)


def _begin_next_epoch(home: NodeDirectory, member: str, new_coalition: CoalitionOptions) -> None:
    signing = SigningContext(home, make_passphrase_reader(None))
    if signing.read_config().member != member:
        raise ConfigError(
            f"The organization in the rules changed from {signing.read_config().member} to {member}. To start over"
            f" with a new local node, delete {home.path}"
        )
    current_coalition = signing.read_coalition_file()
    identity = signing.load_organization_identity(None, current_coalition.coalition)
    file = draft_next_epoch(
        current_coalition, identity, now(), taxonomy=new_coalition.taxonomy, policies=new_coalition.policies
    )
    file = sign_draft(file, identity, read_card(home.card), now(), days=KEY_VALIDITY_DAYS)
    file = replace(file, records=(*file.records, *sign_initial_authority(signing, new_coalition)))
    draft = home.path.with_name(f"{home.path.name}.toml")
    write_coalition_file(draft, file)
    join_result = join_coalition(signing, draft, None)
    if join_result.problem:
        raise ConfigError(f"The local node rejected the new rules: {join_result.problem}")


def _build_coalition_settings(node: LocalNode) -> tuple[str, CoalitionOptions]:
    """Return the organization's name and the settings of its single-member coalition, from the project's rules."""
    folder = node.rules_dir if node.ruled else _write_default_rules(node.state_dir / "everything")
    taxonomy = folder / TAXONOMY_FILE
    if not taxonomy.is_file():
        taxonomy = _write_default_rules(node.state_dir / "everything") / TAXONOMY_FILE
    classes = read_taxonomy(taxonomy)
    sources = read_policies([folder / POLICY_FILE])
    domains = [AssetName.from_id(rule.pattern).member for source in sources for rule in source.policy.assets]
    member = next((domain for domain in domains if "*" not in domain), DEFAULT_MEMBER)
    return member, CoalitionOptions(
        name=COALITION_NAME,
        taxonomy=classes,
        policies=[
            NamedPolicy(file.name, _adapt_policy_to_single_member(_remove_review_rules(file.policy), member))
            for file in sources
        ],
        classes=(classes.classes[0].name,),
        realms=(LOCAL_ENVIRONMENT,),
        days=KEY_VALIDITY_DAYS,
    )


def _remove_review_rules(policy: Policy) -> Policy:
    """Return the policy without the rules that require a code review or a voucher.

    On a developer's local node, such rules could never be met, because nobody reviews the code or vouches for the data.
    """
    rules = policy.rules
    sentences = dict(policy.sentences)
    for parsed_rule in reversed(parse_rules(rules).rules):
        if any(need.code in (CODE_REVIEW, VOUCHER) for need in parsed_rule.rule.effects.needs):
            tokens = parsed_rule.statement.tokens
            rules = rules[: tokens[0].offset] + rules[tokens[-1].end :]
            sentences.pop(parsed_rule.rule.id, None)
    return msgspec.structs.replace(policy, rules=rules, sentences=sentences)


def _adapt_policy_to_single_member(policy: Policy, member: str) -> Policy:
    """Adapt a policy for a single-member coalition.

    `*/` in an asset pattern is replaced with the member's name, so that only the member's own assets are covered.
    Sealing is disabled, because a developer's results stay in the local node's directory, which has no backup.
    """
    assets = tuple(
        msgspec.structs.replace(rule, pattern=f"{member}/{rule.pattern.removeprefix('*/')}")
        if rule.pattern.startswith("*/")
        else rule
        for rule in policy.assets
    )
    return msgspec.structs.replace(policy, sealed=(), recognises=(), critical=(), assets=assets)


def _write_default_rules(folder: Path) -> Path:
    """Write a policy that covers and permits everything, for a project without rules, and return its directory."""
    folder.mkdir(mode=0o700, exist_ok=True)
    write_file(folder / POLICY_FILE, _DEFAULT_POLICY_TOML.encode())
    write_file(folder / "policy.cedar", _DEFAULT_POLICY_CEDAR.encode())
    write_file(folder / TAXONOMY_FILE, TAXONOMY_TEMPLATE.encode())
    return folder
