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
  - Quickstart: index.md
  - Installation: installation.md
  - Which entry point?: entry-points.md
  - Tutorials:
      - Four hospitals, no public data: heart-disease.md
      - Training on your own data: own-data.md
      - Training with differential privacy: private-run.md
      - Deployment: deploy.md
      - Approving jobs: approval.md
      - Operating a deployment: operations.md
  - Methods:
      - KNOT: methods/knot.md
      - LELP: methods/lelp.md
      - Topic models: methods/topics.md
  - Guides:
      - Running scenarios from Python: python.md
      - Distilling in memory: distill.md
      - Datasets: datasets.md
      - Choosing models and settings: choosing.md
      - Input types: inputs.md
      - Images: images.md
      - The coverage check: coverage.md
      - Languages and long texts: text.md
      - Tables: tables.md
      - Inspecting a student: inspection.md
      - Data schema: schema.md
      - Several rows per person: groups.md
      - Continuous targets: regression.md
      - What each site gains: sites.md
      - Non-IID clients: non-iid.md
      - Calibration and decision rules: calibration.md
      - Comparing with FedAvg: fedavg.md
      - Different label sets: label-sets.md
      - The transfer set: transfer-set.md
      - Hyperparameter sweeps: sweep.md
      - Running on a Ray cluster: cluster.md
      - Caching and distilling again: cache.md
      - Fine-tuning and LoRA: fine-tuning.md
      - Hardware, memory and checkpoints: hardware.md
      - Pretrained teachers: teachers.md
      - Language model teachers: language-models.md
      - Multi-round co-distillation: rounds.md
      - Differential privacy: privacy.md
      - Class prototypes: prototypes.md
      - Secure aggregation: secure-aggregation.md
      - Auditing: audit.md
      - Using students without fedkd: serving.md
      - Extending fedkd: extending.md
  - Standalone API:
      - Distillation losses: losses.md
      - Aggregating predictions: aggregation.md
      - Merging topic models: merging-topics.md
      - Flower strategy: flower.md
  - Reference:
      - Configuration: scenario.md
      - Compatibility: compatibility.md
      - Paths in scenarios: paths.md
      - CLI reference: commands.md
      - Python API: api.md
      - Errors: errors.md
      - Architecture: architecture.md
      - Threat model: threat-model.md
      - Glossary: glossary.md
  - Benchmarks:
      - Accuracy and communication: benchmark.md
      - Without public data: evidence/synthetic.md
      - Byzantine robustness: evidence/adversaries.md
      - Privacy-utility trade-off: evidence/privacy.md
      - Leakage against accuracy: evidence/leakage.md
      - Person-level DP and PATE: evidence/people.md
      - Attacks on statistics: evidence/statistics.md
      - The topic paper's experiment: evidence/topic-paper.md
      - Performance: performance.md
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js] # offline search
hooks: [docs/equations.py]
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
