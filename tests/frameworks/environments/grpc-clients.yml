channels: [conda-forge]
dependencies:
  - python=3.9
  - grpcurl=1.9
  - jq
  - pip
