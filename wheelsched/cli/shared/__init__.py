"""What the commands share: options, requests to a node, output and exit codes."""
