"""Consumer groups, which share a change stream among programs and store its progress in the cluster."""
