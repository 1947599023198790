channels: [conda-forge]
dependencies:
  - python=3.9
  - pytorch=2.0.0=cpu_generic*
  - numpy<2
  - pip
  - setuptools<80
