"""Model-independent loading of training data from user files, public datasets and demo corpora."""
