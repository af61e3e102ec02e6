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
      - Try the demo: quickstart.md
      - Run on Kubernetes: run-on-kubernetes.md
      - Tutorial: tutorial.md
      - Simulate your images: simulate-your-images.md
      - Join as a hospital: join-as-a-hospital.md
      - Run the aggregator: run-the-aggregator.md
      - Use a model: use-a-model.md
  - Background:
      - Architecture: architecture.md
      - Benchmarks: benchmarks.md
  - Hospitals:
      - Operate the agent: hospital.md
      - Patients' consent: consent.md
      - Prepare the data: data.md
  - Aggregator teams:
      - Create a base model: base-model.md
      - Configure the aggregator: aggregator.md
      - Coordinate hospitals: consortium.md
      - Operate on Kubernetes: kubernetes.md
  - Model users:
      - Inference: inference.md
      - PACS integration: pacs.md
      - Python API: python.md
  - Operations:
      - Monitoring: monitoring.md
      - Troubleshooting: troubleshooting.md
      - Upgrading: upgrading.md
  - Risk reviewers:
      - Privacy: privacy.md
      - Security: security.md
      - Compliance: compliance.md
  - Reference:
      - Commands and settings: reference.md
      - Custom resources: resources.md
      - Simulation: simulation.md
      - Agent chart values: charts/agent.md
      - Aggregator chart values: charts/aggregator.md
      - CRD chart: charts/crds.md
      - Changelog: changelog.md
  - Contributors:
      - Contributing: contributing.md
      - Development: development.md
      - Run the benchmarks: bench.md
      - Report a vulnerability: security-policy.md
