"""How a model's parameters are cut into fragments, each of which is one flat vector."""
