name: Bug report
description: Something fails, or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: "**Post no patient data**: no images, file names, vectors or evaluation pages."
  - type: input
    id: version
    attributes:
      label: Versions
      description: The output of `datavector --version` at the agent and the aggregator, and `format` in `base.json`.
    validations: {required: true}
  - type: textarea
    id: steps
    attributes:
      label: What you ran, what happened, and what you expected
    validations: {required: true}
  - type: textarea
    id: output
    attributes:
      label: Output
      description: For an agent, add that of `datavector agent --preflight`.
      render: text
