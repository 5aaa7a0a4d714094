"""Single-machine model operations: merging, adapter libraries, upcycling and layer slicing.

## Combining separately trained models

- Resolve a model reference to a directory, a run or a Hub repository (`inference/model_source.py`).
- Determine the base model, and check that the sources are compatible (`modular/sources.py`).
- Convert a plain LoRA adapter to weight differences (`models/lora_factors.py`).
- Determine the result's chat template, stop tokens and licences (`modular/derived.py`).
- Choose the dtype of a saved model (`models/hf/dtypes.py`).
- Route a question to an adapter (`inference/routing/neighbours.py`).
- Record a model's ancestors, and check the record against its weights (`models/ancestry/record.py`,
  `models/ancestry/folders.py`).
- Find the versions that contain a contributor, and the commands that retrain
  (`models/ancestry/withdrawal.py`, `modular/retraining.py`).

Each model folder lists all its ancestors. A new run stores those of its initial model as the file
`parents.json`, so every peer that exports the model has them.

An adapter library stores nothing that depends on more than one owner, and computes its routing
thresholds when it is opened. Answering a question means selecting one adapter directory and loading
it as usual.
"""
