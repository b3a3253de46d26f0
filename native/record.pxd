"""The 24-byte timer record that the native modules share. It is `TIMER` (`<qQII`) in `wheelsched/model/rows.py`.

The native modules import nothing from `wheelsched`. The four fields are naturally aligned, so on a little-endian machine (`setup.py` builds
for no other) the packed bytes equal the C struct, and decoding is one memcpy.
"""
from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef enum:
    TIMER_BYTES = 24


cdef struct Timer:
    int64_t at_ms
    uint64_t serial
    uint32_t version
    uint32_t word


cdef inline bint same_key(const Timer* left, const Timer* right) noexcept nogil:
    # Compare the serial first, because it is unique to a job.
    return left.serial == right.serial and left.at_ms == right.at_ms and left.version == right.version


cdef inline bint before(const Timer* left, const Timer* right) noexcept nogil:
    """Compare two records in claim order: by (at_ms, serial), then by version and flags so that ties sort alike in every build."""
    if left.at_ms != right.at_ms:
        return left.at_ms < right.at_ms
    if left.serial != right.serial:
        return left.serial < right.serial
    if left.version != right.version:
        return left.version < right.version
    return left.word < right.word
