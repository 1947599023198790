channels: [conda-forge]
dependencies:
  - kubernetes-server=1.34.3
  - kubernetes-node=1.34.3
  - kubernetes-client=1.34.3
  - kubernetes-helm=4.2.0
  - crun=1.27
  - python=3.12
  - grpcio=1
  - pyyaml=6
