// Add your rules below these two permits. Without them, every step is refused.
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
