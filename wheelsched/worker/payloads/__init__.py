"""How payloads, results and checkpoints are checked, converted and sent."""
