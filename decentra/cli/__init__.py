"""The `decentra` command-line interface, with one module per command.

A command module only parses arguments, calls the library and prints the result.

`decentra --help` imports all of these modules and must stay fast. They therefore import torch,
hivemind, gRPC and cryptography only inside their functions.
"""
