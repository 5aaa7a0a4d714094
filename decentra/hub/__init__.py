"""Downloads and validates model files. `sanitiser` describes the validation."""
