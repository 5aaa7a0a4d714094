"""Simulates a run in a single process, without networking, to show how each peer would benefit.

`swarm` simulates the rounds, and `arms` compares the result with two baselines: local-only training
and centralised training. `recipe` supplies the model and data as `decentra join` would load them.
`own_model` supplies them for a custom PyTorch training loop.
"""
