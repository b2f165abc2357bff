// The coalition's rules. Every member evaluates each intent against them before the step runs.
// For the attributes that a rule can use, see docs/spec/policy.md, section 3.

// Who can materialize which assets.

@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("analysts")
permit (principal in AuthorityClass::"analyst", action == Action::"materialize", resource is Asset)
when { resource in DataClass::"pooled" || resource in DataClass::"aggregate" || resource in DataClass::"linked" };

@id("columns")
permit (principal, action == Action::"include", resource is Column);

// Health data stays with its owner: a step can read health data only if the writer is the sole owner of its inputs.

@id("health-stays-home") @mode("refuse") @reason("health_data_leaves_home")
forbid (principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("health") }
unless { [resource.writer].containsAll(context.input_owners) };

// Released data excludes columns that could identify a patient, columns that the purpose does not need,
// and rows from institutions with so few patients that one could be identified.

@id("quasi-identifiers") @mode("restrict") @reason("quasi_identifier")
forbid (principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class == "quasi_identifier" };

@id("unneeded-columns") @mode("restrict") @reason("column_not_needed")
forbid (principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class != "quasi_identifier" }
unless { resource.named };

@id("small-institutions") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows=5)")
forbid (principal, action == Action::"materialize", resource in DataClass::"released");

// Referrals use pseudonyms with a shared key, so they can still be joined with the other clinic's referrals.
// Patients who withdraw consent are removed, and earlier versions become out of date immediately.
@id("referrals-unnamed") @mode("restrict") @reason("personal_values")
@obliges("pseudonym(columns=patient_id, key=shared); coarser(columns=born, to=year); without_listed(column=patient_id, list=withdrawals, within_days=0)")
forbid (principal, action == Action::"materialize", resource in DataClass::"referrals");

// A release requires a launch ticket signed with the requester's own key. A run started from the Dagster UI,
// a schedule, or a sensor has no such ticket.

@id("asked-for") @mode("refuse") @reason("nobody_asked")
forbid (principal, action == Action::"materialize", resource in DataClass::"released")
unless { context.ticket };

// Pooling patient data from several clinics requires a data protection officer's approval.

@id("pooling-approved") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid (principal, action == Action::"materialize", resource in DataClass::"pooled")
unless { context.approvals.contains("data-protection-officer") };

// Clinic South must review the code that counts its patients' outcomes. One review covers every run of that code.

@id("owner-reviews") @mode("defer") @reason("code_not_reviewed") @needs("code_review(member=clinic-south.example)")
forbid (principal, action == Action::"materialize", resource in DataClass::"outcomes")
unless { context.code_reviewer_members.contains("clinic-south.example") };

// Every step must provide a measurement of its execution environment (tier 1 or higher).

@id("measured-context") @mode("defer") @reason("context_not_measured") @needs("tier(at_least=1)")
forbid (principal, action == Action::"materialize", resource is Asset)
when { context.tier < 1 };
