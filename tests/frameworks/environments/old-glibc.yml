channels: [conda-forge]
dependencies:
  - sysroot_linux-64=2.28
  - bash
  - coreutils
  - python=3.9
  - pip
