name: Bug report
description: Something does not work as documented. For a vulnerability, follow SECURITY.md instead.
body:
- type: textarea
  attributes:
    label: What happened, and what did you expect?
    description: If data is at risk, do not delete any volume, and say so first.
  validations: {required: true}
- type: textarea
  attributes:
    label: How can we reproduce it?
    description: Include the manifests, without their Secrets.
- type: input
  attributes:
    label: Versions
    description: The output of `quorate version`, the Kubernetes version, and the engine.
  validations: {required: true}
- type: textarea
  attributes:
    label: Report
    description: Attach the archive from `kubectl quorate report CLUSTER`. It has no Secrets or values, but logs can contain key names.
