"""The leader's background work, such as purging finished jobs and checking its memory against the disk."""
