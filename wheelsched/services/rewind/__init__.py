"""The leader's side of a rewind (`engine/rewind/`).

`service.py` decides when a group's time goes back, `steps.py` proposes the batches that follow, and `schedules.py` works out where each
schedule continues.
"""
