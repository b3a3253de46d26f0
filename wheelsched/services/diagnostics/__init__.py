"""What operators ask, at the console or the command line. It is read off what `services/` knows, and nothing that runs a job depends on it.

`overview.py`: what needs a look. `waiting.py`: why a job does not run. `dead_letters.py`: what jobs died of. `bulk.py`: which jobs a
change of many is meant for.
"""
