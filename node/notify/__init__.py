"""Tells people and programs that something is new: open pages, the webhook, and an OpenLineage endpoint.

Begin with `change_polling`, which sees it; `notifications` decides who is told.
"""
