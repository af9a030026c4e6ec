# The documentation site: `make docs` builds it into site/, strictly.
site_name: gossip_jax
site_description: Decentralised training in JAX, as optax gradient transformations
strict: true
exclude_docs: |
  site/*
  !site/style.css
extra_css: [site/style.css]
theme:
  name: material
  font: false # nothing is loaded from another host
  features: [navigation.tabs, navigation.indexes, navigation.top, search.highlight, content.code.copy]
  palette:
    - media: "(prefers-color-scheme)"
      toggle: {icon: material/brightness-auto, name: Switch to light mode}
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Follow the system}
extra:
  generator: false
hooks: [docs/site/hooks.py] # adds the generated pages
plugins:
  - search:
      # A name such as elastic_gossip is one word, and so is each of its parts.
      separator: '[\s\-_,:!=\[\]()"/`]+|\.(?!\d)'
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_style: google
            docstring_options: {warn_unknown_params: true, returns_multiple_items: false, returns_named_value: false}
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_labels: false
            show_source: false
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight: {anchor_linenums: false}
  - pymdownx.superfences
validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
nav:
  - Home: index.md
  - Command:
      - start.md
      - gpu.md
      - own-task.md
      - data.md
      - finetune.md
      - export.md
      - reliability.md
      - changes.md
      - machines.md
      - slow-networks.md
      - asynchronous.md
      - comparing.md
      - speed.md
  - Library:
      - tutorial.md
      - optax.md
      - meshes.md
      - extending.md
  - Protocols: # followed by a page for each
      - protocols.md
      - choosing.md
  - Graphs: # likewise
      - rounds.md
  - Notebooks: []
  - Results:
      - Report: report.md
      - thesis.md
  - Reference:
      - commands.md
      - reference.md
      - docstrings.md
      - glossary.md
      - troubleshooting.md
      - architecture.md
      - contributing.md
      - security.md
      - changelog.md
