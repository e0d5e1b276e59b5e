"""One connection to each node, with one stream for all requests."""
