"""parallel.py DIRECTORY: runs the tests that unittest discovers there in several processes, since most of them only wait."""

from __future__ import annotations

import io
import sys
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

WORKERS = 4


def cases(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for test in suite:
        yield from cases(test) if isinstance(test, unittest.TestSuite) else [test]


def failure_of(name: str) -> str:
    """What unittest says about a test; empty if it passes."""
    output = io.StringIO()
    result = unittest.TextTestRunner(output, verbosity=0).run(unittest.TestLoader().loadTestsFromName(name))
    return "" if result.wasSuccessful() else output.getvalue()


def main(directory: str) -> None:
    began, loader = time.monotonic(), unittest.TestLoader()
    names = [test.id() for test in cases(loader.discover(directory))]
    if loader.errors or not names:
        sys.exit("\n".join(map(str, loader.errors)) or f"error: {directory} has no tests")
    failed = 0
    with ProcessPoolExecutor(WORKERS) as pool:
        for failure in filter(None, pool.map(failure_of, names)):
            print(failure, flush=True)
            failed += 1
    print(f"{directory}: {len(names) - failed} passed, {failed} failed in {time.monotonic() - began:.0f} s")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
