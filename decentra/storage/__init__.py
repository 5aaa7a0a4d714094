"""On-disk storage for the run log, weights, updates and command output.

The run log is the signed, append-only record of a run's updates and membership changes. This
package does not use the network.
"""
