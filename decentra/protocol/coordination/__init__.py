"""The decision logic of the averaging service. Start with `coordinator`."""
