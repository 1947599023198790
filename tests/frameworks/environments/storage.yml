channels: [conda-forge]
dependencies:
  - rclone=1.73
  - seaweedfs=4.18
