@id("base") permit(principal, action, resource);

@id("measured") @mode("defer") @reason("tier_low") @needs("tier(at_least=1)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("cards") && context.tier < 1 };

@id("certified") @mode("refuse") @reason("not_certified")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("cards") } unless { principal in AuthorityClass::"certified" };

@id("reviewed") @mode("defer") @reason("not_reviewed") @needs("code_review(class=code-auditor)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("cards") } unless { context.code_reviews.contains("code-auditor") };

@id("checked") @mode("refuse") @reason("check_missing")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("cards") } unless { context.input_checks.contains("cards:totals") };
