"""Bulk actions. `actions.py` has the handlers, `pages.py` selects the jobs of each request, and `changes.py` changes them."""
