"""Downloads model files and validates them regardless of their source. See `sanitiser` first."""
