"""`checkpoint.watch`: the supervisor that runs a job's command and copies its saves, and the hooks that tell it of them."""
