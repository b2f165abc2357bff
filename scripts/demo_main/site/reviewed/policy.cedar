@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("columns")
permit (principal, action == Action::"include", resource is Column);

@id("measured") @mode("defer") @reason("tier_low") @needs("tier(at_least=1)")
forbid (principal, action == Action::"materialize", resource in DataClass::"report")
when { context.tier < 1 };
