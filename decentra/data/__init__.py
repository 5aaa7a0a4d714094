"""Training data: the user's files, public datasets and embedded texts. It needs no model."""
