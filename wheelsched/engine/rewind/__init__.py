"""Sets a group's time back after a clock was ahead, and corrects what that clock has done. Since format 8.

`BeginRewind` moves the time and the watermark at once, so that jobs which became due early are SCHEDULED again without a write. The rows
are then corrected in batches while the group keeps serving, and `GroupState.rewinding` records how far that has got. A command that meets
an uncorrected job has it corrected first, so no rule derives a new time from a wrong one.

`stages.py` has the commands. `job_times.py` computes a job's true times, which `job_rows.py` stores. `early_runs.py` and `courses.py`
restart the schedules, `revivals.py` brings back the jobs that the clock ended, and `other_rows.py` corrects the rest.
"""

from wheelsched.engine.rewind.job_times import is_affected
from wheelsched.engine.rewind.stages import correct_first, correct_owners

__all__ = ["correct_first", "correct_owners", "is_affected"]
