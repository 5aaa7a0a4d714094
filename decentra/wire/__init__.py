"""Messages on the wire: protobuf <-> domain values, signed statements, certificates and admissions.
No network, no clock.
"""
