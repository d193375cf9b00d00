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
      - Overview: index.md
      - Installation: installation.md
      - Python and notebooks: python.md
      - Your own models: own-models.md
      - Four hospitals: heart-disease.md
      - Your own data: own-data.md
  - Concepts:
      - How a run works: rounds.md
      - The transfer set: transfer-set.md
      - Threat model: threat-model.md
  - Methods:
      - KNOT: methods/knot.md
      - LELP: methods/lelp.md
      - Topic models: methods/topics.md
  - Guides:
      - Tables and schemas: tables.md
      - Texts and images: text.md
      - Pretrained teachers: teachers.md
      - Per-site results and calibration: sites.md
      - Serving and sharing: serving.md
      - Differential privacy: privacy.md
      - Comparing algorithms: comparing.md
      - Comparing methods: sweep.md
      - Ray, GPUs and memory: cluster.md
      - Your own loop or Flower app: own-code.md
      - Your own algorithm: algorithms.md
      - Extending fedkd: extending.md
  - Deployment:
      - Setup: deploy.md
      - Jobs and members: deploy-by-hand.md
      - Approval and audit: approval.md
      - Students and retraining: retraining.md
      - Operations: operations.md
  - Reference:
      - Benchmark: benchmark.md
      - Configuration: scenario.md
      - Data formats: reference/data.md
      - Model requirements: reference/models.md
      - Results and evaluation: reference/evaluation.md
      - Running simulations: reference/running.md
      - Compatibility: compatibility.md
      - CLI: commands.md
      - Python API: api.md
      - Errors: errors.md
      - Rounds in detail: reference/rounds.md
      - Plugins and library in detail: reference/plugins.md
      - Deployment in detail: reference/deployment.md
      - Architecture: architecture.md
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js] # offline search
hooks: [docs/equations.py, docs/source_links.py]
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
