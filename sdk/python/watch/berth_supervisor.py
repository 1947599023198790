"""Commands of jobs with `checkpoint.watch` start through this file, so that they use the package that lies beside it."""

import os
import sys

if __name__ == "__main__":
    sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    from berth import supervisor

    sys.exit(supervisor.main(sys.argv[1:]))
