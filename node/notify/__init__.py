"""Tells people and programs that something is new: open pages, and the webhook.

Begin with `change_polling`, which sees it; `notifications` decides who is told.
"""
