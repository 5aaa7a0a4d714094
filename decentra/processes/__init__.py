"""The processes of a run: those of a member and of the host, put together from ``member``,
``gossip``, ``averaging`` and files.
"""
