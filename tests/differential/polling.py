"""Waiting for a condition that no event announces."""

import time

import launcher

# Reached only if a server is broken, so it can be generous enough for a saturated machine.
TIMEOUT_SECONDS = 30

# A server did not do what the harness needs in order to continue.
Stalled = launcher.Failed


def attempts(seconds, wait=time.sleep):
    """Yields with exponential backoff, until an attempt has started after `seconds`."""
    deadline, delay = time.monotonic() + seconds, 0.002
    while True:
        is_last = time.monotonic() >= deadline
        yield
        if is_last:
            return
        wait(delay)
        delay = min(delay * 2, 0.25)


def poll_until(condition, what, seconds=TIMEOUT_SECONDS):
    if not any(condition() for _ in attempts(seconds)):
        raise Stalled(f"timeout: {what}")
