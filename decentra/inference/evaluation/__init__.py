"""`decentra eval`: scores a model and its base model on the same rows. Begin with `compare`."""
