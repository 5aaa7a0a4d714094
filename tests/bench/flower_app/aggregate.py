"""Turns replies.npz into aggregate.npy with Flower's FedAvg. It runs in Flower's environment."""

import numpy as np
from flwr.server.strategy.aggregate import aggregate

replies = np.load("replies.npz")
pairs = zip(replies["models"], replies["sizes"].tolist(), strict=True)
(weights,) = aggregate([([model], size) for model, size in pairs])
np.save("aggregate.npy", weights)
