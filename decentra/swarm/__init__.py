"""Your own training loop takes part in a run: what lives in your process. Needs torch alone, runs
no thread, and starts ``decentra join`` beside it.
"""
