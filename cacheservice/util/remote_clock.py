"""Converts another process's timestamps to this process's clock, without assuming that the clocks agree."""

MAX_DRIFT = 0.0002
"""Maximum difference between the rates of the two clocks: 200 parts per million."""
MAX_ROUND_TRIP_MS = 500
"""Ask again if the first message takes longer: every later one could seem older by that time."""


class RemoteClock:
    """Estimates the local time at which another process took a timestamp. All times are in milliseconds.

    The result is never later than the true time, unless all messages were delayed for long: after an hour of
    that, by up to 0.7 seconds.
    """

    def __init__(self, requested_at: float) -> None:
        """`requested_at` is a time on this clock before the first message was sent."""
        self._requested_at = requested_at
        self._offset: float | None = None
        self._received_at = requested_at

    def to_local(self, timestamp: float, now: float) -> float:
        """Converts `timestamp`, the timestamp in a message that is received at `now`."""
        if self._offset is None:
            self._offset = self._requested_at - timestamp
        else:
            drifted = self._offset + (now - self._received_at) * MAX_DRIFT
            self._offset = min(drifted, now - timestamp)
        self._received_at = now
        return timestamp + self._offset
