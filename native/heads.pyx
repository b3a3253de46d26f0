# cython: language_level=3, boundscheck=False, wraparound=False
"""Parses the head of a simple HTTP request, as nearly all are, in a tenth of the time that a general parser takes.

It accepts a small subset of what aiohttp's parser accepts, and never rejects a request: when in doubt it returns None, and aiohttp parses
the same bytes. `tests/contract/test_native_heads.py` checks this. A bytes object ends in a NUL, at which every loop here stops.
"""

from cpython.bytes cimport PyBytes_AS_STRING
from cpython.unicode cimport PyUnicode_DecodeASCII
from libc.string cimport strncasecmp, strncmp

cdef enum:
    HEAD_BYTES_MAX = 4096
    LENGTH_DIGITS_MAX = 8
    HOST = 0
    CONTENT_LENGTH = 1
    CONNECTION = 2

# The accepted headers, each at most once. Only the second affects where a request ends. Each has a bit in an int, so there is room for 31.
cdef tuple NAMES = (
    "Host", "Content-Length", "Connection", "Content-Type", "Authorization", "Idempotency-Key", "Accept", "Accept-Encoding", "User-Agent",
    "Wheelsched-Tenant", "traceparent", "X-Request-Id", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP",
    "Wheelsched-Admit", "Wheelsched-Claim-Id", "Wheelsched-Worker-Slots", "Wheelsched-Enforces-Timeouts", "Wheelsched-Lease",
    "Wheelsched-Checkpoint-Number", "If-Match", "tracestate", "X-Forwarded-Port", "X-Amzn-Trace-Id",
)
cdef tuple BEGINNINGS = tuple([f"{name}: ".encode() for name in NAMES])
cdef tuple METHODS = ("POST", "GET", "PUT", "PATCH", "DELETE")
cdef tuple REQUEST_LINES = tuple([f"{method} /v1/".encode() for method in METHODS])


cdef inline bint is_of_target(char byte) noexcept:
    return b"a" <= byte <= b"z" or b"A" <= byte <= b"Z" or b"-" <= byte <= b":" or byte in b"_?=&%"


cdef int number_of(const char* line) noexcept:
    """Return the index of this line's header among the accepted ones, or -1."""
    cdef int number
    for number in range(len(BEGINNINGS)):
        beginning = <bytes>BEGINNINGS[number]
        if line[0] | 32 == PyBytes_AS_STRING(beginning)[0] | 32 and strncasecmp(line, beginning, len(beginning)) == 0:
            return number
    return -1


def read_head(bytes data not None):
    """Parse the head at the start of `data`. Return (method, target, [(name, value)], body start, body end), or None if it is not plain."""
    cdef const char* start = PyBytes_AS_STRING(data)
    cdef const char* at
    cdef const char* value
    cdef int number, seen = 0
    cdef Py_ssize_t length = 0
    cdef list headers = []
    for number in range(len(METHODS)):
        beginning = <bytes>REQUEST_LINES[number]
        if strncmp(start, beginning, len(beginning)) == 0:
            break
    else:
        return None
    method = <str>METHODS[number]
    value = at = start + len(method) + 1
    while is_of_target(at[0]):
        at += 1
    if strncmp(at, " HTTP/1.1\r\n", 11):
        return None
    target = PyUnicode_DecodeASCII(value, at - value, NULL)
    at += 11
    while at[0] != b"\r":
        number = number_of(at)
        if number < 0 or seen & 1 << number:
            return None
        seen |= 1 << number
        value = at = at + len(<bytes>BEGINNINGS[number])
        if number == CONTENT_LENGTH:
            while b"0" <= at[0] <= b"9" and at - value < LENGTH_DIGITS_MAX:
                length = length * 10 + (at[0] & 15)
                at += 1
        elif number != CONNECTION:
            while b" " <= at[0] <= b"~":
                at += 1
        elif strncasecmp(at, "keep-alive", 10) == 0:
            at += 10
        if at[0] != b"\r" or at[1] != b"\n" or value[0] == b" " or (at - 1)[0] == b" ":
            return None
        headers.append((NAMES[number], PyUnicode_DecodeASCII(value, at - value, NULL)))
        at += 2
    if at[1] != b"\n" or not seen & 1 << HOST or at - start > HEAD_BYTES_MAX:
        return None
    return method, target, headers, at + 2 - start, at + 2 - start + length
