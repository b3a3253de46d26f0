"""A small subscription business on wheelsched. README.md says how to run it."""
