"""Assertions about time, and a client that runs while a test disrupts something."""

import contextlib
import http.client
import threading
import time

from . import host

# What a condition may raise while it is not true yet.
NOT_YET = (AssertionError, LookupError, ValueError, OSError, http.client.HTTPException)


def until(description, condition, timeout=60, interval=0.1):
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := condition():
                return last
        except NOT_YET as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {timeout} s for {description}; last result: {last!r}")
        time.sleep(interval)


def becomes(read, expected, timeout=30):
    """Waits until `read` returns `expected`."""

    def matches():
        actual = read()
        assert actual == expected, actual
        return True

    until(repr(expected), matches, timeout)


def stays(read, expected, seconds):
    """Asserts that `read` keeps returning `expected`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        actual = read()
        assert actual == expected, f"expected {expected!r} to last, but found {actual!r}"
        time.sleep(0.2)


@contextlib.contextmanager
def no_failures(description, request):
    """Calls `request` continuously during the block, and asserts that it never raises."""
    done, failures, count = threading.Event(), [], 0

    def repeat():
        nonlocal count
        while not done.wait(0.05):
            count += 1
            try:
                request()
            except Exception as error:
                failures.append(f"{time.strftime('%T')} {error!r}")

    thread = host.background(repeat)
    try:
        yield
    finally:
        done.set()
        thread.join()
    figure(f"{description}: {len(failures)} of {count} requests failed")
    assert count and not failures, "\n".join(failures[:20])


def figure(text):
    print(f"\nfigure: {text}", flush=True)
