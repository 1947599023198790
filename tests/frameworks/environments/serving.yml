channels: [conda-forge]
dependencies:
  - python=3.12
  - pytorch=2.13.0=cpu*
  - transformers=5.17.0
  - llama.cpp=9222=cpu*
  - pip
