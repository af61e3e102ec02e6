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
  - Installation: installation.md
  - Get started:
      - quickstart.md
      - simulation.md
      - run-on-kubernetes.md
  - Concepts:
      - architecture.md
      - benchmarks.md
  - Hospitals:
      - install-the-agent.md
      - data.md
      - hospital.md
      - personalised-model.md
      - serve-in-the-hospital.md
      - consent.md
      - erasure.md
      - erasure-details.md
      - withdrawal.md
      - agent-without-kubernetes.md
      - air-gapped-agent.md
  - Aggregator teams:
      - install-the-aggregator.md
      - platforms.md
      - standalone.md
      - consortium.md
      - aggregator.md
      - kubernetes.md
  - Model users:
      - inference.md
      - onnx.md
      - triton.md
      - pacs.md
      - python.md
  - Operations:
      - certificates.md
      - backup-and-restore.md
      - monitoring.md
      - troubleshooting.md
      - upgrading.md
  - Risk reviewers:
      - Privacy: privacy.md
      - Security: security.md
      - Compliance: compliance.md
  - Reference:
      - Commands and settings: reference.md
      - Custom resources: resources.md
      - onnx-reference.md
      - Agent chart values: charts/agent.md
      - Aggregator chart values: charts/aggregator.md
      - CRD chart: charts/crds.md
      - Changelog: changelog.md
  - Contributors:
      - Contributing: contributing.md
      - Development: development.md
      - Released versions: released.md
      - Run the benchmarks: bench.md
      - Report a vulnerability: security-policy.md
