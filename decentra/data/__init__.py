"""Training data: embedded domains, the user's files, tokenizers and windows. It needs no model."""
