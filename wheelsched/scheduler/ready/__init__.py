"""The queues, with their due jobs in claim order."""
