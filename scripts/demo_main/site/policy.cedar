// The rules of the coalition. Every member judges every intent by them, before anything runs.
// What a rule may speak of: docs/spec/policy.md section 3.

// Who may make what.

@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("analysts")
permit (principal in AuthorityClass::"analyst", action == Action::"materialize", resource is Asset)
when { resource in DataClass::"pooled" || resource in DataClass::"aggregate" || resource in DataClass::"linked" };

@id("columns")
permit (principal, action == Action::"include", resource is Column);

// Health data stays at home: what is made from it belongs to who wrote it, and to nobody else.

@id("health-stays-home") @mode("refuse") @reason("health_data_leaves_home")
forbid (principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("health") }
unless { [resource.writer].containsAll(context.input_owners) };

// What is released is restricted: columns that could name a patient, columns that the purpose does not need,
// and institutions so small that a group of rows could name one.

@id("quasi-identifiers") @mode("restrict") @reason("quasi_identifier")
forbid (principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class == "quasi_identifier" };

@id("unneeded-columns") @mode("restrict") @reason("column_not_needed")
forbid (principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class != "quasi_identifier" }
unless { resource.named };

@id("small-institutions") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows=5)")
forbid (principal, action == Action::"materialize", resource in DataClass::"released");

// Referrals name no patient, and still join those of the other clinic. Patients who have withdrawn are left out,
// and earlier versions are out of date at once.
@id("referrals-unnamed") @mode("restrict") @reason("personal_values")
@obliges("pseudonym(columns=patient_id, key=shared); coarser(columns=born, to=year); without_listed(column=patient_id, list=withdrawals, within_days=0)")
forbid (principal, action == Action::"materialize", resource in DataClass::"referrals");

// Nothing leaves a clinic that nobody there has asked for with an own key: a click, a schedule or a sensor has not.

@id("asked-for") @mode("refuse") @reason("nobody_asked")
forbid (principal, action == Action::"materialize", resource in DataClass::"released")
unless { context.ticket };

// Patients of several clinics are pooled only with a data protection officer's approval.

@id("pooling-approved") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid (principal, action == Action::"materialize", resource in DataClass::"pooled")
unless { context.approvals.contains("data-protection-officer") };

// Clinic South reviews the code that counts the outcomes of its patients. One review covers every run of that code.

@id("owner-reviews") @mode("defer") @reason("code_not_reviewed") @needs("code_review(member=clinic-south.example)")
forbid (principal, action == Action::"materialize", resource in DataClass::"outcomes")
unless { context.code_reviewer_members.contains("clinic-south.example") };

// Whatever is made from patients' data runs in a context that has measured itself.

@id("measured-context") @mode("defer") @reason("context_not_measured") @needs("tier(at_least=1)")
forbid (principal, action == Action::"materialize", resource is Asset)
when { context.tier < 1 };
