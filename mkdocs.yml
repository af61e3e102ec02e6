# `make docs` builds the manual into build/site. The site loads nothing from other hosts.
site_name: DataVector
site_description: Asynchronous federated learning for medical image classification
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/site/hook.py]
exclude_docs: |
  /site/hook.py
  __pycache__/
extra_css: [site/style.css]
watch: [README.md, CHANGELOG.md]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # system fonts
  icon: {logo: material/call-merge}
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette: {primary: blue grey, accent: indigo}
extra: {generator: false}

plugins:
  - search: {separator: '[\s\-_.,:=/()]+'}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

nav:
  - Overview: index.md
  - Get started:
      - run-a-study.md
      - report-a-study.md
      - try-the-demo.md
      - installation.md
      - simulate-your-images.md
      - run-on-kubernetes.md
  - Concepts:
      - architecture.md
      - training-and-tuning.md
      - benchmarks.md
  - Hospitals:
      - install-the-agent.md
      - prepare-the-data.md
      - operate-the-agent.md
      - personalised-model.md
      - consent-and-withdrawal.md
      - erasure.md
  - Aggregator teams:
      - install-the-aggregator.md
      - coordinate-hospitals.md
      - operate-the-aggregator.md
  - Model users:
      - serving.md
      - onnx.md
      - pacs.md
      - python-api.md
  - Operations:
      - certificates.md
      - backup-and-restore.md
      - monitoring.md
      - troubleshooting.md
      - upgrading.md
  - Risk reviewers:
      - privacy.md
      - security.md
      - compliance.md
  - Reference:
      - reference.md
      - custom-resources.md
      - Agent chart values: charts/agent.md
      - Aggregator chart values: charts/aggregator.md
      - CRD chart: charts/crds.md
      - Changelog: changelog.md
  - Contributors:
      - Contributing: contributing.md
      - Development: development.md
      - Stored formats: released.md
      - Run the benchmarks: bench.md
      - Report a vulnerability: security-policy.md
