"""The decision logic of the service, the gRPC server on the host that coordinates a run.

Start with `coordinator`.
"""
