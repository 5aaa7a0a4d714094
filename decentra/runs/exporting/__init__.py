"""Exports a run's model as a Hugging Face folder. The entry point is `export.pull`.

## Asynchronous runs

`pull` brings all fragments to one complete round (`runs/exporting/newest_weights.py`). Unless the
learning rate has decayed, it averages the weights of a pretraining run's last rounds
(`runs/exporting/weight_average.py`).
"""
