"""Creates, reads and exports runs; see the subpackages `creating`, `reading` and `exporting`.

The top-level modules are also used by peers, for admission, state directories and model loading.
"""
