"""MoE layers whose experts can be trained or frozen individually. See `experts` for an overview."""
