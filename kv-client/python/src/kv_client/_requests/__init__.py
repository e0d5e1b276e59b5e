"""The requests, as coroutines that both clients run. Not here: how one is carried out (execute)."""
