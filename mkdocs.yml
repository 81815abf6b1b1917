# `make docs` builds the manual into build/site. A broken link fails the build.
site_name: fedscale
site_description: Sweeps of decentralized, semi-decentralized and one-shot federated learning on Ray
docs_dir: docs
site_dir: build/site
use_directory_urls: false
theme:
  name: material
  font: false  # no requests to external hosts
  features: [navigation.indexes, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
markdown_extensions: [admonition, tables, toc: {permalink: true}, pymdownx.highlight, pymdownx.superfences]
hooks: [docs/source_links.py, docs/unbroken_numbers.py]
exclude_docs: |
  *.py
  __pycache__/
plugins:
  - search
  - mkdocs-jupyter: {include_source: true}
nav:
  - Overview: index.md
  - Guide:
      - Installation: guide/installation.md
      - Your first sweep: guide/first-sweep.md
      - Write a method: guide/method.md
      - Train without a server: guide/gossip.md
      - Your data and model: guide/data.md
      - Port a PyTorch project: guide/pytorch.md
      - Compare fairly: guide/compare.md
      - From results to a paper: guide/paper.md
      - Run on a cluster: guide/clusters.md
      - Notebook: guide/sweep.ipynb
  - Reference:
      - Concepts and glossary: reference/concepts.md
      - Troubleshooting: reference/troubleshooting.md
      - Combinations and limits: reference/limits.md
      - Sweeps:
          - Runs and sweeps: reference/running.md
          - Fair comparisons: reference/tuning.md
          - Which settings matter: reference/effects.md
          - Hyperparameter search: reference/search.md
          - Benchmarks: reference/benchmarks.md
          - Checkpoints and resuming: reference/resume.md
          - Early stopping and warm starts: reference/phases.md
          - Weight averaging: reference/weight-averaging.md
          - Clusters: reference/clusters.md
      - Methods:
          - Algorithms and their hooks: reference/algorithms.md
          - Batched hooks and components: reference/components.md
          - Debugging: reference/debugging.md
          - All methods: reference/methods.md
          - D-FROST: reference/dfrost.md
          - SSD-FL: reference/ssdfl.md
          - FedOPAL: reference/fedopal.md
      - Data and models:
          - Your own data: reference/data.md
          - Built-in datasets: reference/datasets.md
          - Regression and segmentation: reference/tasks.md
          - Cross-validation: reference/cross-validation.md
          - Non-IID partitioning: reference/partitioning.md
          - Models: reference/models.md
          - Language models: reference/language.md
          - Optimizers and schedules: reference/training.md
      - Federation:
          - Aggregation: reference/aggregation.md
          - Client sampling and scaling: reference/scaling.md
          - Topologies: reference/topologies.md
          - Simulated time: reference/time.md
          - Differential privacy: reference/privacy.md
          - Compression: reference/compression.md
          - Byzantine clients: reference/byzantine.md
      - Analysis:
          - Evaluation: reference/evaluation.md
          - Personalization: reference/personalization.md
          - Analysing results: reference/records.md
          - Versions, merging and housekeeping: reference/history.md
          - Tables and figures for a paper: reference/papers.md
          - Gallery: reference/gallery.md
          - Reproducing the papers: reference/reproduce.md
      - Command line: reference/cli.md
      - Settings: reference/settings.md
      - Python API: reference/api.md
  - Results:
      - What reproduces: results/index.md
      - Leaderboards: results/leaderboards.md
      - D-FROST: results/dfrost.md
      - SSD-FL: results/ssdfl.md
      - FedOPAL: results/fedopal.md
      - Verdicts:
          - D-FROST's verdicts: results/dfrost-verdicts.md
          - SSD-FL's verdicts: results/ssdfl-verdicts.md
          - FedOPAL's verdicts: results/fedopal-verdicts.md
      - Baselines: results/baselines.md
      - Privacy, compression, robustness: results/robustness.md
      - Comparison with PFLlib: results/pfllib.md
      - Performance: results/performance.md
      - Tuners and error rates: results/statistics.md
  - Development:
      - Architecture: development/design.md
      - Recipes: development/recipes.md
      - Storage formats: development/storage.md
