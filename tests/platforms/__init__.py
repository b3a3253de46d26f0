"""What a developer does on a laptop. `.ci/windows-test` runs these tests under Wine; on Linux they run without Linux-only calls."""
