"""Model-independent loading of training data from user files, public datasets and demo corpora.

## Datasets and prompts

The manifest lists the Parquet files of a run's public dataset. The service assigns *shards* (ranges
of rows) to peers and logs each peer's position (`protocol/coordination/shard_assigner.py`). A
restarted peer can thus resume, and others can finish the shard of a peer that has left.
Resource-limited subprocesses download and decode the files (`data/parquet_worker.py`), and tokenize
ahead of training (`train/rows/prefetching.py`). A long document is read in pieces, and counts as
read once a step has consumed the last one. `dataset.seed` determines the order of rows and shards,
but not the validation split.

A peer's own data is read by `data/readers/`, checked for credentials (`data/credentials.py`), and
tokenized in resource-limited subprocesses (`train/rows/batches.py`). Two rules make a model learn
what its rows say. A chat is parsed against typed schemas, and each key that has a value is
converted, harmless or used by the chat template (`data/chats/`, `data/context.py`). Each
rendered answer is then checked against its message (`train/rows/verification.py`). A row that fails
a check keeps its place in the validation split (`data/skipping.py`).

Each trainer reports the prompt format of most of its rows, and the service logs it before that
trainer's next delta (`log.Declared`). `pull` reads the format from the log and saves it with the
weights. `generate` then builds its prompt with the same code that formatted the training rows
(`train/rows/prompts.py`), and the templates for Ollama and llama.cpp are derived from such prompts
(`inference/trained_template.py`).
"""
