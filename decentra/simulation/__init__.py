"""Peers take turns in one process, to show what each would gain from a run. No network.

`swarm` has the rounds, and `arms` compares them with training alone and on pooled data. `recipe`
brings the model and rows of `decentra join`, and `own_model` those of any PyTorch loop.
"""
