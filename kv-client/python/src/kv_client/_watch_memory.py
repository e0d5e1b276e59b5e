"""Accounts for the unread changes of all watches of a client, and sets the size of each watch's buffer."""

import threading

BUFFER_BYTES_MAX = 4 << 20
"""Of the keys and values in one buffer."""
BUFFER_BYTES_MIN = 32 << 10
"""The size of each buffer while the client holds CLIENT_BYTES_MAX."""
CLIENT_BYTES_MAX = 64 << 20
EVENT_BYTES = 256
"""What an event counts for toward CLIENT_BYTES_MAX and BUFFER_BYTES_MIN, besides its key and values."""


class WatchMemory:
    """Shared by the buffers of one client."""

    def __init__(self) -> None:
        self.used = 0
        self._lock = threading.Lock()

    def add(self, size: int, events: int) -> None:
        with self._lock:
            self.used += size + events * EVENT_BYTES

    def fill(self, size: int, events: int) -> float:
        """Returns how full a buffer is with this many bytes of keys and values. It is full at 1."""
        if self.used < CLIENT_BYTES_MAX:
            return size / BUFFER_BYTES_MAX
        return (size + events * EVENT_BYTES) / BUFFER_BYTES_MIN
