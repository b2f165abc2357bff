"""The templates that `comity policy template` writes: a policy, its Cedar rules, and the default taxonomy."""

from __future__ import annotations

from typing import Final

TAXONOMY_TEMPLATE: Final = """\
# The coalition's taxonomy. It defines the authority classes (roles) that credentials can grant.

[[classes]]
name = "data-steward"
# The weight of an intent (a step's request to run) submitted under this class, in parts per million.
# A policy can require a minimum weight with `weight_min`.
weight = 600000

[[classes]]
name = "data-protection-officer"
weight = 800000
# The members that may issue credentials with this class. An empty list allows all members.
issuers = []

[[classes]]
name = "agent"
weight = 200000
# A class can have a parent class. Rules that refer to the parent class also apply to this one.
# within = "data-steward"

[[classes]]
# For production workloads (see `comity worker trust`). No credential has this class by default.
name = "production"
weight = 600000
within = "data-steward"
"""
POLICY_TEMPLATE: Final = """\
# A coalition policy. It lists the governed assets, assigns their classes, and references the Cedar rules file.
name = "main"
rules = "policy.cedar"
# The minimum weight that an intent (a step's request to run) must have, in parts per million.
# An intent's weight is based on its authority class (see taxonomy.toml) and any supporting evidence.
weight_min = 0
# The weight contributed by each other member that has reported a passing check on the intent or its inputs.
observation_weight = 100000
# The members whose failed checks can invalidate assets that belong to other members.
observers = []
# The data classes whose tables are encrypted. A step needs a permit to get the decryption keys.
# sealed = ["health"]

# The governed assets. Each asset uses the first entry whose pattern matches it.
[[assets]]
pattern = "*/patients"
data_class = "health"

[[assets]]
pattern = "*/released"
data_class = "released"
# The column to group rows by. Required by rules that use min_group_rows.
rows_by = "inst"
# Every column of the asset, in order, with its class. Columns that aren't listed here are not written.
columns = { inst = "quasi_identifier", time = "plain", status = "plain" }
# To classify only some columns instead of listing all of them, use:
# column_classes = { quasi_identifier = ["inst", "*zip"] }

# The explanation that users see when a rule applies to their step, keyed by the rule's @id.
[sentences]
quasi-identifiers = "Columns that could identify an individual are withheld."

# A purpose for which the data may be used, and the columns needed for that purpose.
[[purposes]]
name = "survival_study"
columns = ["time", "status"]

# A release lists the members that may receive copies of a data class, and the authority classes that must approve.
# The node that wrote the asset checks this before each copy. If there are no releases, anyone may receive copies.
# [[releases]]
# data_class = "released"
# recipients = ["*"]
# approvals = ["data-protection-officer"]
# each_version = true
"""
CLOSED_POLICY_TEMPLATE: Final = POLICY_TEMPLATE.replace(
    "# The data classes whose tables are encrypted.",
    "# Deny by default: an `outgoing` asset is not written until its entry has a `keep` allowlist.\n"
    'closed = ["outgoing"]\n'
    "# The data classes whose tables are encrypted.",
)
AGENT_RULE: Final = """
// Withhold personal columns from AI agents, in every asset. See docs/agents.md.
@id("agents-no-personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "personal" };
"""
RULES_TEMPLATE: Final = """\
// The policy's Cedar rules (see docs/spec/policy.md). Anything that no `permit` rule allows is refused.
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);

@id("quasi-identifiers") @mode("restrict") @reason("quasi_identifier")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "quasi_identifier" };

// See docs/rules.md for example rules that you can copy.
// See docs/reference/rule-attributes.md for the attributes that rules can use.

// Rules can also mask, generalize, or pseudonymize values, and filter rows. See docs/policy-reference.md for details.
// @id("patients-unnamed") @mode("restrict") @reason("personal_values")
// @obliges("pseudonym(columns=patient_id); coarser(columns=born, to=year); fixed(columns=notes)")
// forbid(principal, action == Action::"materialize", resource in DataClass::"released");

// Require approval for steps with external effects, such as sending a message or a payment. To also require approval
// for every write that doesn't retain the previous version, use `!context.reversible` as the condition instead.
@id("irreversible") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.external_effect } unless { context.approvals.contains("data-protection-officer") };
"""
