"""Creates runs, fetches them from their host, and exports their models.

| step | modules |
|---|---|
| create | `create` or `custom` chooses `rules` and weights, which `initial_checkpoint` writes |
| fetch | `access` admits a peer; `fetch` and `fetch_weights` download through a `reader` |
| read | `folder_reader` reads a run's or a peer's folder instead, without a host |
| read | `peer_reader` and `status_source` ask the peers instead, with one of `admissions` |
| load | `loading` fits the fetched model to this machine, after `size_check` |
| export | `export` fetches the result, and `trained_model` writes it as a Hugging Face folder |

`defaults` has the default settings of a new run.
"""
