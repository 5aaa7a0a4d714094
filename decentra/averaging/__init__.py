"""The averaging service over gRPC: server, client, TLS, and the log in SQLite. ``protocol`` decides
about rounds.
"""
