"""Low-level networking utilities: host names, size limits, rate limits and TCP listeners."""
