"""One module for each `RunKind`. It creates such a run, loads its model and exports its result.

| module | peers train | the model is loaded by | `decentra pull` writes |
|---|---|---|---|
| `pretrain` | all weights | `load_pretraining_model` | a checkpoint with its lineage |
| `finetune` | an adapter or all weights | `DenseLoader` | a PEFT adapter or a model |
| `finetune_experts` | their own experts | `ExpertsLoader` | a PEFT adapter or a model |
| `custom` | what their scripts choose | the user's script | what `save_pretrained` would |

Nothing here talks to the host, so the trainer's process may import all of it.
"""
