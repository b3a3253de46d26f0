"""Forced promotion: the standby nodes take the cluster over after the active side has been lost.

1. **Seal.** Each standby node that takes part durably promises to accept nothing more from the others, and freezes its logs.
2. **Choose.** For each group, the copy with the most committed entries is chosen. It has everything that any other copy has applied.
3. **Append.** That copy drops its uncommitted entries, and commits entries that make the standby copies the voters and begin a new era.
4. **Elect.** Ordinary Raft elects a leader, from whose log the other copies learn all this.

Guarantees:

- A promotion that is refused before the seal has changed nothing.
- No entry that a participating copy has applied is lost.
- A promotion that was cut short can be run again at any standby node, also while the first run is still going on.

Read `coordinator.py` first, which runs the steps. `plan.py` has its pure decisions, and `participant.py` each node's part.
"""
