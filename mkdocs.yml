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
not_in_nav: /old-names.md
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
  - Guides:
      - quickstart.md
      - run-on-kubernetes.md
      - tutorial.md
      - simulate-your-images.md
      - compare-your-data.md
      - join-as-a-hospital.md
      - run-the-aggregator.md
      - use-a-model.md
      - deploy-a-model.md
      - erasure.md
  - Concepts:
      - architecture.md
      - merging.md
      - updates.md
      - reading-results.md
      - benchmarks.md
  - Hospitals:
      - install-the-agent.md
      - hospital.md
      - data.md
      - multi-label-and-cases.md
      - consent.md
      - exports.md
      - validation.md
      - personalised-model.md
      - serve-in-the-hospital.md
      - withdrawal.md
      - hospital-controls.md
      - guests.md
      - air-gapped.md
  - Aggregator teams:
      - install-the-aggregator.md
      - consortium.md
      - base-model.md
      - backbones.md
      - aggregator.md
      - kubernetes.md
      - platforms.md
  - Model users:
      - inference.md
      - serving.md
      - onnx.md
      - triton.md
      - pacs.md
      - python.md
  - Operations:
      - certificates.md
      - rotate-the-ca.md
      - backup-and-restore.md
      - back-up-the-agent.md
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
      - Simulation: simulation.md
      - special-cases.md
      - manual-backup.md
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
