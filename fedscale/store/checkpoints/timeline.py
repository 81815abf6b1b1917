"""A log of a few clients' activity in simulated time, which is stored in the checkpoint.

Reports draw the log as a chart of who receives, computes and sends at which time.
"""

from __future__ import annotations

from dataclasses import dataclass, field

ACTIVITIES = ("receiving", "computing", "sending")
RECEIVING, COMPUTING, SENDING = range(3)
RECORDED_CLIENTS = 20
RECORDED_ROUNDS = 8
MAX_INTERVALS = 3000


@dataclass
class Timeline:
    """A log of when the first few participating clients were busy during the first rounds.

    Attributes:
        intervals: rows of (client, index in `ACTIVITIES`, start, end), in simulated seconds.
        round_ends: the clock after each recorded round.
        horizon: the time up to which the record is complete.
    """

    clients: list[int] = field(default_factory=list)
    intervals: list[tuple[int, int, float, float]] = field(default_factory=list)
    round_ends: list[float] = field(default_factory=list)
    horizon: float = 0.0
    recording: bool = True

    def add(self, client: int, activity: int, start: float, end: float) -> None:
        """Log a client's activity from `start` to `end`, in simulated seconds.

        Nothing is logged for clients or rounds beyond the recording limits.
        """
        if not self.recording or end <= start:
            return
        if client not in self.clients and len(self.clients) < RECORDED_CLIENTS:
            self.clients.append(int(client))
        if client in self.clients:
            self.intervals.append((int(client), activity, float(start), float(end)))

    def end_round(self, now: float, horizon: float) -> None:
        """Log `now` as the simulated time at which the current round ended.

        `horizon` is the time up to which the log is complete. Logging stops after `RECORDED_ROUNDS`
        rounds or `MAX_INTERVALS` client activities.
        """
        if self.recording:
            self.round_ends.append(now)
            self.horizon = horizon
            rounds = len(self.round_ends)
            intervals = len(self.intervals)
            self.recording = rounds < RECORDED_ROUNDS and intervals < MAX_INTERVALS
