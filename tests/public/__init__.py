"""The names that the last release's manual documents, and the test that today's code still offers them.

`record.py` describes a tree, `documented.py` keeps the part that the manual shows, `compare.py` lists what a later tree lacks, and
`upgrade_steps.py` reads the breaks that the changelog allows. The recording is made by the release's own code, and is never edited.
"""
