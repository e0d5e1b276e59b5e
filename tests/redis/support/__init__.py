"""Helpers of the Redis suite: its cluster, a RESP connection, workloads and a runner for applications."""
