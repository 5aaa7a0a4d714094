"""A run from the outside: `creating`, `reading` and `exporting` it.

The modules beside them serve a peer too: its admission, its folders, and `loading` its model.
"""
