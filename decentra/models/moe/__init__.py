"""The experts of an MoE layer, each of which is trained or frozen. Begin with `experts`."""
