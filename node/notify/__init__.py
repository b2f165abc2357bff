"""Sends change notifications to open web UI tabs, the webhook, and an OpenLineage endpoint.

Start with `node/notify/change_polling.py`, which detects changes. `node/notify/notifications.py` decides who is
notified.
"""
