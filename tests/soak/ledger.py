"""Accounts for the messages of one workload, which are numbered from 0."""

import time

GAP_SECONDS_MAX = 60


class Ledger:
    """Which acknowledged messages have not been received, and what else went wrong."""

    def __init__(self):
        self.acknowledged, self.repeated, self.longest_gap = 0, 0, 0
        self.outstanding, self.errors = set(), []
        # Messages that an audit found in their stream after they were acknowledged.
        self.reread = set()
        # Everything below the floor was received.
        self.floor, self.above_floor, self.last_progress = 0, set(), time.monotonic()

    def has_received(self, number):
        return number < self.floor or number in self.above_floor

    def on_acknowledged(self, number):
        now = time.monotonic()
        self.longest_gap, self.last_progress = max(self.longest_gap, now - self.last_progress), now
        self.acknowledged += 1
        if not self.has_received(number):
            self.outstanding.add(number)

    def on_received(self, number):
        if self.has_received(number):
            self.repeated += 1
            return
        self.outstanding.discard(number)
        self.above_floor.add(number)
        while self.floor in self.above_floor:
            self.above_floor.remove(self.floor)
            self.floor += 1

    def problems(self):
        yield from self.errors[:5]
        if self.outstanding:
            yield f"acknowledged but never received: {sorted(self.outstanding)[:10]}"
        if not self.acknowledged or self.longest_gap > GAP_SECONDS_MAX:
            yield f"no progress for more than {GAP_SECONDS_MAX} s, or none at all"
