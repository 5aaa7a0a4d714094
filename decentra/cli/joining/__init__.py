"""The commands for inspecting and joining a run: `show`, `join` and `store`."""
