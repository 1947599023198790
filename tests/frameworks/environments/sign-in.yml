channels: [conda-forge]
dependencies:
  - oauth2-proxy=7.15
