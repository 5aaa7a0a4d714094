"""Keys, invites and signed credentials: who may take part in a run, and in which role."""
