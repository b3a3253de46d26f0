"""The application's processes. They use only the public SDK, and only what the last release has of it."""
