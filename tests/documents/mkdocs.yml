# The guides and the API reference. `make check` builds them into build/site.
site_name: decentra
docs_dir: ../../docs
site_dir: ../../build/site
hooks: [site_hooks.py]
use_directory_urls: false
strict: true
theme: readthedocs

plugins:
  - search
  - autorefs:
      resolve_closest: true  # a public name is also documented with its package
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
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
  - Overview: index.md
  - Tutorials:
      - tutorials/fine-tune.md
      - tutorials/pretrain.md
      - tutorials/own-loop.md
      - tutorials/train-apart.md
  - Guides:
      - joining.md
      - data.md
      - using-the-model.md
      - organising.md
      - fine-tuning.md
      - pretraining.md
      - public-run.md
      - versions.md
      - networks.md
      - unattended.md
      - simulating.md
      - model-tools.md
      - own-loops.md
      - coming-from-flower.md
  - Explanations:
      - how-it-works.md
      - aggregation.md
      - privacy.md
      - threat-model.md
  - Reference:
      - troubleshooting.md
      - Commands and settings: reference.md
      - limits.md
      - benchmarks.md
      - Examples: repository/peers/README.md
      - repository/CHANGELOG.md
  - Public interface:
      - api/index.md
      - api/command-line.md
  - Internals:
      - repository/decentra/ARCHITECTURE.md
      - repository/proto/README.md
