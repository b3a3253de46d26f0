"""A node's protocols with its helper processes are private, so both sides must be of the same release."""

from __future__ import annotations

from wheelsched import __version__


def release_mismatch(node_version: str) -> str:
    """Return why this process must not work for a node of that release, or an empty string if it may."""
    if node_version == __version__:
        return ""
    return (
        f"release {__version__} was installed over a running node of {node_version or 'an earlier release'}; restart the node, and "
        "give each release its own virtual environment (see docs/operate/upgrading.md)"
    )
