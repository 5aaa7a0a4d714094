"""What all network code shares: host names, size limits and public ports."""
