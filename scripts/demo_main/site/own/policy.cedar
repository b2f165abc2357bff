@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("columns")
permit (principal, action == Action::"include", resource is Column);

// Hide the institution from the clinic's analysts, pseudonymize patient IDs, and round ages to decades.

@id("cohort-columns") @mode("restrict") @reason("quasi_identifier")
forbid (principal, action == Action::"include", resource in DataClass::"aggregate")
when { resource.column_class == "quasi_identifier" };

@id("cohort-values") @mode("restrict") @reason("personal_values")
@obliges("pseudonym(columns=patient_id); coarser(columns=age, step=10)")
forbid (principal, action == Action::"materialize", resource in DataClass::"aggregate");
