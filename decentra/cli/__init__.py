"""The `decentra` command. Each command has a module that parses, calls and prints.

`decentra --help` imports all of these modules and must stay fast. They therefore import torch,
hivemind, gRPC and cryptography only inside their functions.
"""
