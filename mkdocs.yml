site_name: fedkd
site_description: Federated knowledge distillation with differential privacy, built on Flower
docs_dir: docs
site_dir: build/site
exclude_docs: |
  *.py
  __pycache__/
use_directory_urls: false # allows browsing without a web server
theme:
  name: material
  font: false # avoids loading remote fonts
  features: [navigation.sections, navigation.footer, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: { icon: material/weather-sunny, name: Light }
nav:
  - Start:
      - Overview and installation: index.md
      - How it works: concepts.md
      - FAQ: faq.md
  - Tutorials:
      - Measure what privacy costs: heart-disease.md
      - Compare algorithms and settings: comparing.md
      - Deploy across machines: deploy.md
      - Merge the sites' own classifiers: merging.md
  - Guides:
      - Training on your data: train.md
      - Tables: tables.md
      - Texts and images: text.md
      - Your own models: models.md
      - Reading the results: results.md
      - Serving and sharing: serving.md
      - Privacy: privacy.md
      - Running simulations: running.md
      - fedkd in your own code: own-code.md
      - Extending fedkd: extending.md
  - Deployment:
      - Running a site: site.md
      - Operations: operations.md
      - Threat model: threat-model.md
  - Methods and evidence:
      - Anchored rounds: methods/anchored.md
      - Different classes: methods/classes.md
      - KNOT: methods/knot.md
      - LELP: methods/lelp.md
      - Topic models: methods/topics.md
      - Benchmark: benchmark.md
      - Architecture: architecture.md
  - Reference:
      - Configuration: scenario.md
      - Compatibility: compatibility.md
      - Commands: commands.md
      - Python API: api.md
      - Errors: errors.md
      - Changelog and upgrading: changelog.md
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js] # offline search
hooks: [docs/changelog.py, docs/equations.py, docs/source_links.py]
plugins:
  - search
  - offline
markdown_extensions:
  - admonition
  - tables
  - toc: { permalink: true }
  - pymdownx.arithmatex: { generic: true, inline_syntax: [dollar], block_syntax: [dollar] }
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences
validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
