channels: [conda-forge]
dependencies:
  - buf=1.66
