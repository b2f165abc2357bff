"""Hold a table to its permit, whichever program has made it and whichever store keeps it.

`restriction.restricted` applies a permit, `checking.require_within_permit` checks a result, and `column_names` says
which columns a permit means. `obligations` reads what a permit asks for, and `nested_fields` has the rule for
fields within columns.
"""
