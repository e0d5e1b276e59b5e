"""Benchmarks that emulate a machine for each node, by running the clusters in slow motion.

From the top: `cli` makes a plan, `runner` gives each cluster a process, which runs `loads` in `rounds` on a
`cluster` of `machines`, and `report` turns the samples into the rows of the benchmark results.
"""


class BenchmarkError(Exception):
    """A benchmark cannot continue, or its figures would be wrong."""
