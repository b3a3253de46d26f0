"""The modules of `.ci/release-check`. They need only the standard library."""
