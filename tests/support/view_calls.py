"""Functions that tests run in a store's view process. Each such process imports this module, so it must not import pytest."""

import os
import time


def read_rows(reader, family, start, end):
    return dict(reader.rows(family, start, end))


def write_file(reader, family, start, end, row_bytes_max):
    return reader.write_file(family, start, end, row_bytes_max)


def divide_by_zero(_reader):
    return 1 / 0


def die(_reader):
    os._exit(1)


def process_id(_reader):
    return os.getpid()


def sleep(_reader):
    time.sleep(600)
