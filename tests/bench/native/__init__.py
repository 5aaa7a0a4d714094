"""A training step in C++ for the small model, with which a benchmark can afford many trainings."""
