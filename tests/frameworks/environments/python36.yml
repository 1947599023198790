channels: [conda-forge]
dependencies:
  - python=3.6
