"""The limits that hold back a whole queue: its pause, concurrency and rate, its tenant's cap, and the budget for flexible jobs."""
