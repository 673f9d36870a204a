# `make site` builds the manual. docs/site/pages.py reads the navigation from the index pages.
site_name: epaxos
site_description: A replication engine for Python programs that run in several regions
site_dir: build/site
use_directory_urls: false
strict: true
exclude_docs: |
  /figures/
  /site/*
  !/site/style.css
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - docs/site/pages.py
  - docs/site/api.py
extra_css:
  - site/style.css
extra:
  generator: false

theme:
  name: material
  font: false # the pages load nothing from other hosts
  icon:
    logo: material/vector-triangle
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: black
      accent: blue
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      accent: blue
      toggle: { icon: material/weather-sunny, name: Light }

markdown_extensions:
  - sane_lists # a list begins at its own number, as on GitHub
  - tables
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the anchors of GitHub

plugins:
  - search:
      separator: '[\s\-.,:()\[\]`/]+'
  - mkdocstrings:
      enable_inventory: false
      handlers:
        python:
          options:
            docstring_style: null # the docstrings are plain Markdown
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            line_length: 88
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_labels: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
