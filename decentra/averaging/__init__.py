"""The gRPC server, client and TLS setup of the averaging service.

The averaging service coordinates a run and writes its log. Its decision logic is in `protocol`.
"""
