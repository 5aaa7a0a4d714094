"""The decentra protocol, implemented as immutable values and pure state machines.

This package does not use torch, asyncio, clocks, randomness or the network. Start with `messages`
and `log`, which define the data that peers exchange. `coordination.coordinator` combines the
components that make the averaging service's decisions.
"""
