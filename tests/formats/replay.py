"""Applies logs and describes what they write. As a program, it reads pickled logs, and runs with a release's tree on the path."""

import pickle
import sys

from tests.formats.golden import Replica
from wheelsched.engine.restore_fencing_tokens import restored_counter
from wheelsched.model.rows import encode_row


def replay(first_token, entries):
    replica, results = Replica(), []
    for state in replica.states.values():
        state.fencing = first_token
    for group, payload in entries:
        line, replies = replica.apply(group, payload)
        results.append(
            (*line[2:], [reply.refusal for reply in replies], restored_counter(state := replica.states[group]), encode_row(state))
        )
    return results


if __name__ == "__main__":
    pickle.dump({name: replay(*log) for name, log in pickle.load(sys.stdin.buffer).items()}, sys.stdout.buffer)
