"""The averaging service over gRPC: server, client and TLS. `protocol` makes the decisions."""
