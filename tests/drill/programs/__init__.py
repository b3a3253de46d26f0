"""The application's processes. They use only the public SDK, and all but the scripted workers also run on that of the last release."""
