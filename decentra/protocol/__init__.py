"""The protocol as pure values and state machines. No torch, asyncio, clock, randomness or network.

Start with `messages` and `log`, which define what travels. `coordinator` composes the parts that
make the averaging service's decisions.
"""
