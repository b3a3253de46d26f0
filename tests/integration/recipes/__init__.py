"""The safety recipes of the guides, run as they are printed, with real jobs and the faults that they guard against."""
