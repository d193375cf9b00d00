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
  - Preparing data:
      - Datasets and files: datasets.md
      - Input types: inputs.md
      - Tables: tables.md
      - Data schema: schema.md
      - Languages and long texts: text.md
      - Images: images.md
      - Several rows per person: groups.md
      - Continuous targets: regression.md
      - Different label sets: label-sets.md
      - The coverage check: coverage.md
  - Training:
      - Choosing models and settings: choosing.md
      - The transfer set: transfer-set.md
      - Non-IID clients: non-iid.md
      - Pretrained teachers: teachers.md
      - Language model teachers: language-models.md
      - Fine-tuning and LoRA: fine-tuning.md
      - Rounds: rounds.md
  - Methods:
      - KNOT: methods/knot.md
      - LELP: methods/lelp.md
      - Topic models: methods/topics.md
  - Evaluating and using a student:
      - What each site gains: sites.md
      - Comparing with FedAvg: fedavg.md
      - Calibration and decision rules: calibration.md
      - Inspecting a student: inspection.md
      - Using students without fedkd: serving.md
      - Sharing results: sharing.md
  - Protecting privacy:
      - Differential privacy: privacy.md
      - Class prototypes: prototypes.md
      - Secure aggregation: secure-aggregation.md
      - Auditing: audit.md
  - Running a deployment:
      - Approving jobs: approval.md
      - Operations: operations.md
      - Threat model: threat-model.md
  - Scaling experiments:
      - Hyperparameter sweeps: sweep.md
      - Caching and distilling again: cache.md
      - Hardware, memory and checkpoints: hardware.md
      - Running on a Ray cluster: cluster.md
  - In your own code:
      - Running scenarios from Python: python.md
      - Distilling in memory: distill.md
      - Distillation losses: losses.md
      - Aggregating predictions: aggregation.md
      - Flower strategy: flower.md
      - Merging topic models: merging-topics.md
      - Extending fedkd: extending.md
  - Reference:
      - Configuration: scenario.md
      - Paths in scenarios: paths.md
      - Compatibility: compatibility.md
      - CLI reference: commands.md
      - Python API: api.md
      - Errors: errors.md
      - Glossary: glossary.md
      - Architecture: architecture.md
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
