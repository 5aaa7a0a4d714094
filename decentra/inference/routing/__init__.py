"""Routes a chat to one adapter in an adapter library. See `router` for the entry point."""
