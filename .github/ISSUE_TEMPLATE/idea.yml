name: Feature request
description: Suggest a new feature or an improvement
labels: [enhancement]
body:
  - type: textarea
    id: need
    attributes:
      label: What are you trying to do?
      description: Describe your use case and how you handle it today.
    validations: { required: true }
  - type: textarea
    id: idea
    attributes:
      label: Proposed solution
      description: Show the call as you would like to write it, and say what it should guarantee. Knowing what it must never do is just as helpful.
