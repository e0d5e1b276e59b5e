"""The client's operations, as coroutines that both clients share. Not here: routing and retries (execute)."""
