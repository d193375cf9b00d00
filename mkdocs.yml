site_name: fedkd
site_description: One student distilled from many teachers that may not be shared
docs_dir: docs
site_dir: build/site
exclude_docs: |
  *.py
  __pycache__/
use_directory_urls: false # pages open from a folder, without a server
theme:
  name: material
  font: false # nothing is fetched, neither here nor by a reader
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
  - Start: index.md
  - Tutorials:
      - Your own data: own-data.md
      - Privacy, from forecast to audit: private-run.md
      - Real machines: deploy.md
  - Guides:
      - Student, targets, rows: choosing.md
      - Many settings of one scenario: sweep.md
      - Teachers that exist already: teachers.md
      - Rounds: rounds.md
      - Methods, models, teachers of your own: extending.md
      - What leaves a client: privacy.md
      - Audit and secure aggregation: audit.md
  - On their own:
      - A transport loss: transport.md
      - Merging topic models: merging-topics.md
  - Reference:
      - Every command: commands.md
      - Every key: scenario.md
      - Errors: errors.md
      - Python interface: api.md
      - Threat model: threat-model.md
      - Glossary: glossary.md
  - Evidence:
      - In short: evidence/index.md
      - KNOT: evidence/knot.md
      - LELP: evidence/lelp.md
      - Topic models: evidence/topics.md
      - Pretrained models: evidence/pretrained.md
      - Targets: evidence/targets.md
      - Abstention: evidence/abstention.md
      - Rounds: evidence/rounds.md
      - Adversaries: evidence/adversaries.md
      - Privacy: evidence/privacy.md
      - Speed: performance.md
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js] # search without a server
plugins:
  - search
  - offline
markdown_extensions:
  - admonition
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences
validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
