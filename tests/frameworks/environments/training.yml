channels: [conda-forge]
dependencies:
  - python=3.12
  - pytorch=2.13.0=cpu_generic*
  - scikit-learn=1.9.1
  - pip
