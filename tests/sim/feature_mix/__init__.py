"""A model-based test that combines features at random, and checks what the guides promise.

`story.py` plays a seeded script of HTTP requests against a virtual cluster. `features.py` has one class for each feature, with its actions
and its promises. `python -m tests.sim.feature_mix --help` lists the options.
"""
