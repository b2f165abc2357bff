@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("columns")
permit (principal, action == Action::"include", resource is Column);

@id("officer-approves") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid (principal, action == Action::"materialize", resource in DataClass::"study")
unless { context.approvals.contains("data-protection-officer") };
