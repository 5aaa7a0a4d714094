"""Models as parts: where each parameter lies, and state dicts taken apart and put together. No
files, no network.
"""
