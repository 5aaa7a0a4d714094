"""Keys, invites and signed credentials, which admit peers to a run and fix their roles."""
