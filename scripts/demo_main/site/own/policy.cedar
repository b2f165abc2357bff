@id("stewards")
permit (principal in AuthorityClass::"data-steward", action == Action::"materialize", resource is Asset);

@id("columns")
permit (principal, action == Action::"include", resource is Column);
