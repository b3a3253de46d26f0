"""Writes the source code and text that follow from declarations elsewhere. Run it with `make generate`, and read `generate.py` first."""
