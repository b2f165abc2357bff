"""Writes the data leak test's rules as the policy files that a user would write."""

from __future__ import annotations

from dataclasses import replace

TAXONOMY = '[[classes]]\nname = "data-steward"\nweight = 600000\n'
PERMITS = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
CLASSIFIED_COLUMNS = 'columns = { pid = "identifier", email = "personal", note = "plain", code = "plain" }'
COLUMN_CLASS_PATTERNS = 'column_classes = { identifier = ["pid"], personal = ["*email"] }'
LISTED_COLUMNS = 'columns = { pid = "identifier", note = "plain", code = "plain", batch = "plain" }'
RELEASE = """[[releases]]
data_class = "outgoing"
recipients = ["institute.example"]
approvals = ["data-steward"]
"""
TERMS = '[[tables]]\nname = "people"\nperson = "pid"\nkeys = { email = "text", note = "text" }\n'
ALLOWLISTS = {"careful": ["pid", "note", "code", "batch"]}
ALLOWLISTS["hasty"] = [*ALLOWLISTS["careful"], "email", "email_x", "email_y", "contact", "doc"]
AGENT = 'principal.kind == "agent"'
GATE = """
@id("gate") @mode("defer") @reason("not_approved") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health")
when { principal.kind == "agent" } unless { context.approvals.contains("data-steward") };
"""


def write_policy(folder, rules, *, is_own, number):
    """Write the policy files for the clinic's own coalition if `is_own` is true, and otherwise for the study.

    `number` makes the policy differ from every earlier one.
    """
    lines = [LISTED_COLUMNS] if rules.email == "columns" else []
    is_masked = rules.lines and not rules.agents and rules.email == "rule"
    if rules.lines and not rules.agents:
        lines += _iter_toml_settings(rules)
        rules = replace(rules, email=rules.email.replace("rule", ""), pseudonym="", listed=False)
    lines += [f"keep = {ALLOWLISTS[rules.closed]}"] if rules.closed else []
    stored = [
        *lines,
        "unbound = true",
        *['withhold = ["email"]'] * (rules.closed == "careful" and not is_masked),
    ]
    entries = [("*/out/stored/*", "outgoing", "\n".join(stored)), ("*/out/**", "outgoing", "\n".join(lines))]
    if is_own:
        classification = COLUMN_CLASS_PATTERNS if rules.wildcard else CLASSIFIED_COLUMNS
        entries += [
            ("*/people", "health", classification),
            ("*/seed", "health", classification),
            ("*/raw/*", "health", COLUMN_CLASS_PATTERNS),
            ("*/mid/*", "internal", "unbound = true"),
            ("*/upload/*", "outgoing", ""),
            ("*/**", "internal", ""),
        ]
    else:
        entries += [("*/pooled", "pooled", ""), ("*/up/*", "pooled", 'keep = ["*"]' * bool(rules.closed))]
    assets = "".join(f'[[assets]]\npattern = "{p}"\ndata_class = "{c}"\n{rest}\n' for p, c, rest in entries)
    purposes = "".join(f'[[purposes]]\nname = "{name}"\n' for name in ("research", f"other_{number}"))
    purposes += (
        RELEASE * (rules.approval or rules.each_version) + "each_version = true\n" * rules.each_version
    )
    purposes += TERMS * (not is_own)
    folder.mkdir()
    (folder / "taxonomy.toml").write_text(TAXONOMY)
    sealed = 'sealed = ["health", "outgoing", "pooled"]\n' * rules.sealed + 'closed = ["outgoing"]\n' * bool(
        rules.closed
    )
    sealed += 'sealed = ["health"]\n' * (rules.seals_sources and not rules.sealed)
    (folder / "policy.toml").write_text(f'name = "main"\nrules = "policy.cedar"\n{sealed}{assets}{purposes}')
    (folder / "policy.cedar").write_text(PERMITS + "".join(_iter_cedar_rules(rules)))


def _iter_toml_settings(rules):
    if rules.email == "rule":
        yield 'mask = { "class:personal" = "hidden" }'
    if rules.pseudonym:
        yield 'pseudonymize = ["pid"]'
    if rules.listed:
        period = "" if rules.days is None else f", within_days = {rules.days}"
        yield f'without_listed = {{ pid = {{ list = "withdrawals"{period} }} }}'


def _iter_cedar_rules(rules):
    covered = 'resource in DataClass::"outgoing"'
    if rules.gated:
        yield GATE
    if rules.email == "rule":
        reads = f" || {AGENT}" * rules.agents
        yield _format_forbid_rule(
            "emails",
            "include",
            f'resource is Column && resource.column_class == "personal" && ({covered}{reads})',
        )
    if rules.email == "columns":
        # Without this rule, the column list would withhold only the columns that an asset's definition doesn't declare.
        yield _format_forbid_rule(
            "unlisted", "include", f'resource is Column && resource.column_class == "" && {covered}'
        )
    if rules.agents:
        covered = f'({covered} || (resource is Asset && resource.name like "*/_extracts/*"))'
    if rules.listed:
        period = "" if rules.days is None else f", within_days={rules.days}"
        yield _format_forbid_rule(
            "withdrawn",
            "materialize",
            covered,
            f"without_listed(column=pid, list=withdrawals{period})",
        )
    if rules.pseudonym == "name":
        yield _format_forbid_rule("ids", "materialize", covered, "pseudonym(columns=pid)")
    if rules.pseudonym == "class":
        # A class matches only declared columns. The columns of an agent's SQL query are always declared.
        yield _format_forbid_rule("ids", "materialize", f"{covered} && !({AGENT})", "pseudonym(columns=pid)")
        yield _format_forbid_rule(
            "classed-ids", "materialize", f"{covered} && {AGENT}", "pseudonym(class=identifier)"
        )


def _format_forbid_rule(name, action, condition, obliges=""):
    obligation = f' @obliges("{obliges}")' if obliges else ""
    return (
        f'@id("{name}") @mode("restrict") @reason("personal"){obligation}\n'
        f'forbid(principal, action == Action::"{action}", resource) when {{ {condition} }};\n'
    )


def write_alliance(folder):
    """Write the policy files for an alliance that accepts only data that the study coalition vouches for.

    `folder` must contain the study's `roots.toml`.
    """
    classes = ", ".join(f'{name} = "{name}"' for name in ("outgoing", "identifier", "personal"))
    classes += ', pooled = "outgoing"'
    (folder / "taxonomy.toml").write_text(TAXONOMY)
    (folder / "policy.toml").write_text(
        'rules = "policy.cedar"\nsealed = ["outgoing"]\n[[assets]]\npattern = "*/up/*"\ndata_class = "outgoing"\n'
        f'[[purposes]]\nname = "research"\n[[recognises]]\nroots = "roots.toml"\nclasses = {{ {classes} }}\n'
    )
    (folder / "policy.cedar").write_text(
        PERMITS + '@id("admitted") @mode("defer") @reason("not_admitted") @needs("voucher")\n'
        'forbid(principal, action == Action::"materialize", resource) unless { context.input_vouched };\n'
    )
