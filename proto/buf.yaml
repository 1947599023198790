# For `make api-breaking`. FILE also forbids moving a message, which changes its module in Python.
version: v2
breaking:
  use: [FILE, PACKAGE]
  ignore_only:
    # Only daemons use these, so they may move. PACKAGE still forbids deleting them.
    MESSAGE_NO_DELETE: [berth/v1/agents.proto]
