"""Training data: the user's files, public data sets and embedded texts. It needs no model."""
