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
  - Overview: index.md
  - Installation: installation.md
  - Tutorials:
      - Measure what privacy costs: heart-disease.md
      - Compare algorithms: comparing.md
      - Deploy across machines: deploy.md
  - Guides:
      - Python and notebooks: python.md
      - Differential privacy: privacy.md
      - Data and models:
          - Your own data: own-data.md
          - Tables and schemas: tables.md
          - Texts and images: text.md
          - Signals and time series: signals.md
          - Your own models: own-models.md
          - Pretrained teachers: teachers.md
      - Experiments and results:
          - Sweeps: sweep.md
          - Per-site results and calibration: sites.md
          - Serving and sharing: serving.md
          - Cores, Ray, GPUs and memory: cluster.md
      - Your own code:
          - Your own loop or Flower app: own-code.md
          - Your own algorithm: algorithms.md
          - Extending fedkd: extending.md
      - Deployment:
          - Jobs and members: deploy-by-hand.md
          - Approval and audit: approval.md
          - Students and retraining: retraining.md
          - Operations: operations.md
  - Concepts:
      - How a run works: rounds.md
      - Anchored rounds: methods/anchored.md
      - The transfer set: transfer-set.md
      - The three papers: papers.md
      - KNOT: methods/knot.md
      - LELP: methods/lelp.md
      - Topic models: methods/topics.md
      - Threat model: threat-model.md
      - Architecture: architecture.md
  - Reference:
      - Benchmark: benchmark.md
      - Configuration: scenario.md
      - Compatibility: compatibility.md
      - CLI: commands.md
      - Python API: api.md
      - Errors: errors.md
      - Changelog and upgrading: changelog.md
      - Details and edge cases:
          - Data formats: reference/data.md
          - Model requirements: reference/models.md
          - Running simulations: reference/running.md
          - Rounds: reference/rounds.md
          - Results and evaluation: reference/evaluation.md
          - Comparisons: reference/comparisons.md
          - Privacy mechanisms and releases: reference/privacy-settings.md
          - Plugins and library: reference/plugins.md
          - Options for joining: reference/joining.md
          - Deployment: reference/deployment.md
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
