"""The base of all network code: host names, size limits and public ports."""
