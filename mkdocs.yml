# The documentation as a site: `make docs` builds it into build/site, and fails at a broken link.
site_name: fedscale
site_description: Sweeps of decentralized, semi-decentralized and one-shot federated learning on Ray
docs_dir: docs
site_dir: build/site
use_directory_urls: false
theme:
  name: material
  font: false  # nothing is loaded from elsewhere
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
plugins:
  - search
  - mkdocs-jupyter: {include_source: true}
  - mkdocstrings:
      handlers:
        python:
          options:
            heading_level: 3
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_bases: false
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            filters: ["!^_"]
nav:
  - Start: index.md
  - From a sweep to a figure: tutorial.md
  - Do:
      - Write a part: components.md
      - Use your own data: data.md
      - Use your own network: models.md
      - Use a language model: language.md
      - Run and sweep: running.md
      - Search: search.md
      - Stop, resume, S3: resume.md
      - Run on a cluster: clusters.md
      - Read the records: records.md
      - A notebook: sweep.ipynb
  - Papers and methods:
      - D-FROST: dfrost.md
      - SSD-FL: ssdfl.md
      - FedOPAL: fedopal.md
      - Other methods: methods.md
  - Look up:
      - Settings: settings.md
      - Python: reference.md
      - Speed: benchmarks.md
      - How it is built: design.md
