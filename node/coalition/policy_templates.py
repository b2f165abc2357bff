"""The texts that `comity policy template` writes: a policy, its Cedar rules, and the default taxonomy."""

from __future__ import annotations

from typing import Final

TAXONOMY_TEMPLATE: Final = """\
# The taxonomy of a coalition: its published classes of authority.

[[classes]]
name = "data-steward"
# The weight of an intent of this class, in parts per million.
weight = 600000

[[classes]]
name = "data-protection-officer"
weight = 800000
# Members that may issue credentials of this class. If the list is empty, all members may.
issuers = []

[[classes]]
name = "agent"
weight = 200000
# A class may be within a wider class. Rules that name the wider class apply to it, too.
# within = "data-steward"
"""
POLICY_TEMPLATE: Final = """\
# A policy of a coalition: the governed assets, their classes, and the file with the rules.
name = "main"
rules = "policy.cedar"
# The weight that an intent must reach, in parts per million.
weight_min = 0
# The weight that is added for each other member that found the intent or its inputs good.
observation_weight = 100000
# Members whose failed checks count against assets that are not theirs.
observers = []
# Data classes whose tables are encrypted. A step gets their keys only under its permit.
# sealed = ["health"]

# The governed assets. The first rule whose pattern matches an asset applies to it.
[[assets]]
pattern = "*/patients"
data_class = "health"

[[assets]]
pattern = "*/released"
data_class = "released"
# The column that groups the rows. Rules with min_group_rows need it.
rows_by = "inst"
# All columns of the asset, in their order, each with its class. A column that is missing here is not written.
columns = { inst = "quasi_identifier", time = "plain", status = "plain" }
# To class some columns without listing all, write instead: column_classes = { quasi_identifier = ["inst", "*zip"] }

# A sentence for the people whom a rule concerns, by the rule's @id.
[sentences]
quasi-identifiers = "Columns by which somebody could be recognised are left out."

# A purpose that the data may be used for, and the columns that it needs.
[[purposes]]
name = "survival_study"
columns = ["time", "status"]

# The members that may get copies of data of one class, and the classes of authority that have to approve.
# The writer's node decides by this before each copy. Without any release, everybody may get copies.
# [[releases]]
# data_class = "released"
# recipients = ["*"]
# approvals = ["data-protection-officer"]
# each_version = true
"""
RULES_TEMPLATE: Final = """\
// Rules of a policy (docs/spec/policy.md). If no permit applies, everything is refused.
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);

@id("quasi-identifiers") @mode("restrict") @reason("quasi_identifier")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "quasi_identifier" };

// docs/rules.md has twenty rules to copy. docs/reference/rule-attributes.md lists all that a rule can name.

// A rule can also mask, generalize or pseudonymize values, and filter rows. docs/policy-reference.md has all forms.
// @id("patients-unnamed") @mode("restrict") @reason("personal_values")
// @obliges("pseudonym(columns=patient_id); coarser(columns=born, to=year); fixed(columns=notes)")
// forbid(principal, action == Action::"materialize", resource in DataClass::"released");

// For a message or a payment, somebody has to approve first. `!context.reversible` would also match every write that
// does not keep the version before.
@id("irreversible") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.external_effect } unless { context.approvals.contains("data-protection-officer") };
"""
