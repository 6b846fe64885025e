name: Feature request
description: Suggest something that Quorate should do.
body:
- type: textarea
  attributes:
    label: What do you want to achieve?
  validations: {required: true}
- type: textarea
  attributes:
    label: How do you do it today?
