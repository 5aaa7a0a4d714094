"""The decentra protocol, implemented as immutable values and pure state machines.

This package does not use torch, asyncio, clocks, randomness or the network. Start with `messages`
and `log`, which define the data that peers exchange. `coordination` contains the decision logic of
the service, the gRPC server on the host that coordinates a run.
"""
