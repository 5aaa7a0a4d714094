"""The gRPC server, client and TLS setup of the averaging service.

The averaging service is the coordinator of a run. It runs on the host and writes the run log, a
signed, append-only log of updates and membership changes. Its decision logic is in `protocol`.
"""
