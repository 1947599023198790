//! Seeds that found something. They run first, and stay when the cause is long gone.
//!
//! A seed means a run only together with the world's own code: when that changes, an old seed becomes one more random
//! run. What a seed found is held by a test of its own beside the code that was wrong.

/// Seeds, each with what it found.
pub const SEEDS: &[(u64, &str)] = &[
    (
        2,
        "a cluster of one master dropped its own bootstrap and never served",
    ),
    (
        13,
        "a machine that lost power was told to start its old task again, in the same attempt",
    ),
    (
        29,
        "an attempt stopped for ever after the launch of one of its tasks got lost with the leader",
    ),
    (
        57,
        "a task that its node stopped for the lease was charged to the job",
    ),
    (
        241,
        "a rank launched late was handed checkpoints of its own attempt",
    ),
    (
        242,
        "masters behind a change of members could not answer the new leader",
    ),
    (
        245,
        "a task that its node stopped, and that exited 0, completed its job",
    ),
    (
        87,
        "a master that had just joined passed a job on without the jobs that it was to come after",
    ),
    (
        592,
        "the same charge, when the agent died between the signal and the exit",
    ),
    (
        1073,
        "tasks launched under an old keeper started on the new one, on GPUs that masters gave to others",
    ),
    (
        3070,
        "a restarted follower gave one client the answer to another's call",
    ),
    (
        7100000104,
        "`node return`, repeated sooner than tests take, began the test of a node anew each time",
    ),
    (
        7100000111,
        "`las` stopped two jobs in turns for ever: on nodes whose clocks are behind, short attempts counted for nothing",
    ),
    (
        7100000242,
        "`sia` let a gang wait for ever for GPUs of one model that had too few CPUs for it",
    ),
    (
        7100000492,
        "the same, where the gang fits on nodes of three kinds together",
    ),
    (
        7100001326,
        "`pollux` gave a job more workers than its node had CPUs for, again and again",
    ),
    (
        9300007702,
        "a job was given up while its node came back, and the next one started on the GPU that it still had",
    ),
    (
        9300008115,
        "the same, when another rank of the waiting job ended",
    ),
    (9400001816, "the same, with a part of a GPU"),
    (
        9600000469,
        "a policy stopped a job that its queue's quota covers together with a borrower, and the quota took the place back, for ever",
    ),
    (
        9700003213,
        "a node heard of a task's end before its start, and kept it as running: the next attempt waited for it for ever",
    ),
    (
        9900008719,
        "the world took a stop for the lease for an error when a leader spoke twice right after a silence",
    ),
    (
        1869644828,
        "a task that was lost for the third time went back to the node of its first copy",
    ),
    (
        7001289,
        "a rank that was stopped on a node whose clock is behind passed for the cause of the failure",
    ),
    (7009231, "the same, for a rank that had not started"),
    (
        7001238,
        "a replica ran out of time to start while its passed check waited for a slow disk, and was stopped with requests",
    ),
    (
        7009002,
        "no operator helped nodes that knew only a master whose disk was gone",
    ),
    (
        8005163,
        "a lost task went to a node that had stopped another rank's copy, and never started there",
    ),
    (
        100077,
        "a single worker, which has no port, grew in place and passed for a gang that had lost its own",
    ),
    (
        104166,
        "the world gave a queue a limit below what one of its jobs had been scaled to",
    ),
    (
        147,
        "the world's operator called a machine dead that had got power again meanwhile",
    ),
    (
        115,
        "the world made a gang of pods that its queue's limit never let run",
    ),
    (
        5799,
        "the world took a job that grew in place, into places not yet vacated, for half a gang",
    ),
    (
        5009700,
        "the bridge freed the claim of a pod whose binding was in flight when its node was fenced",
    ),
    (
        46273,
        "a pod that was bound as its node was fenced had no start timeout",
    ),
    (
        35591,
        "a lagging bridge's retry stopped a gang whose pods had all been replaced",
    ),
    (
        54148,
        "an agent's full inventory dropped the news that a role was ready",
    ),
];
