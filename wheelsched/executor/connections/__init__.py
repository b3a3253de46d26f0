"""How the executor connects to receivers: where it may, when, how often, and what it keeps open."""
