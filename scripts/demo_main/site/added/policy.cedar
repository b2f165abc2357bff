
// A small count could identify a patient. Many people and agents create drafts, and even more read them.

@id("small-counts") @mode("restrict") @reason("small_count") @obliges("min_count(column=patients, least=5)")
forbid (principal, action == Action::"materialize", resource in DataClass::"aggregate/draft");
