"""Keys, invites and signed credentials that authenticate peers and define their roles in a run."""
