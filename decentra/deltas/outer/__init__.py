"""The outer step of DiLoCo: from the deltas of a round to one update. No I/O, no clock."""
