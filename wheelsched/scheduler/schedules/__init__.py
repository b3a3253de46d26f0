"""Decides whether each occurrence of a schedule runs, and computes the next one."""
