"""The only tests of a release that today's code may fail. Each entry names a wrong result, and lists the tests that expected it.

A better default or a new name is no reason for an entry. A Python test is written `FILE::NAME`, and a TypeScript test by its title.
"""

CORRECTIONS = {"7d1717f1": {}}
