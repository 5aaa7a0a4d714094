# The API reference, built from the docstrings. `make check` builds it into build/api.
site_name: decentra
docs_dir: api
site_dir: ../build/api
use_directory_urls: false
strict: true
theme: readthedocs

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [..]
          options:
            docstring_style: google
            docstring_options:
              warn_missing_types: false
            members_order: source
            show_root_heading: true
            show_source: false
            show_submodules: true
            filters: ["!^_"]

nav:
  - Training in a swarm: index.md
  - Fine-tuning recipes: recipes.md
  - Operations on models: tools.md
  - Models and experts: models.md
  - Settings and errors: config.md
  - Internals:
      - Protocol: protocol.md
      - Compression and the outer step: numerics.md
      - Peer and sidecar: peer.md
      - Network: network.md
      - Runs and storage: runs.md
