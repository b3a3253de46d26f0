"""Broadcasts: short-lived messages that every subscriber of a channel receives. They are held in memory only, and are not jobs.

`buffer.py` holds one tenant's recent messages, and `service.py` keeps each tenant's buffer on one node.
"""
