"""Creates runs, fetches them from their host, and exports their models.

| step | modules |
|---|---|
| create | `create` writes the organiser's folder, which `run_dir` reads |
| fetch | `access` admits a peer; `fetch` and `fetch_weights` download through a `reader` |
| read | `folder_reader` reads a run's or a peer's folder instead, without a host |
| read | `peer_reader` and `status_source` ask the peers instead, with one of `admissions` |
| load | `loading` fits the fetched model to this machine, after `size_check` |
| export | `export` writes the trained model as a Hugging Face folder |

`kinds` has what differs between pretraining, fine-tuning and a user's own model.
"""
