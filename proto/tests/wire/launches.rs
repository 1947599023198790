//! Tests of splitting large directives (the leader's orders to an agent), with and without launch groups, which send
//! the fields that tasks share only once.

use berth_agent_protocol::{Directive, LaunchTask, Tombstone};
use berth_proto::convert::DirectiveParts;
use berth_proto::{MAX_RESPONSE_BYTES, v1};
use berth_types::{Epoch, GpuShare, JobId, LostNodePolicy, Rank, StopCause, StopNotice, TaskKey};
use prost::Message;

/// Twice the size that the splitter aims for.
const MAX_PART_BYTES: usize = 8 << 20;

fn key(job: u64, rank: u32) -> TaskKey {
    TaskKey {
        job: JobId(job),
        epoch: Epoch(1),
        rank: Rank(rank),
    }
}

/// Builds the tasks of one attempt, which share 20 KiB of environment.
fn tasks(job: u64, count: u32) -> Vec<LaunchTask> {
    let env = [("LARGE".to_owned(), "x".repeat(20 << 10))];
    let first = LaunchTask {
        key: key(job, 0),
        job_name: "gang".into(),
        user: "ada".into(),
        command: ["train".into()].into(),
        env: std::sync::Arc::new(env.into()),
        work_dir: String::new(),
        gpus: Vec::new(),
        millicpu: 10,
        mem_bytes: 1,
        world_size: count,
        local_rank: 0,
        local_world_size: count,
        node_rank: 0,
        node_names: ["n1".into()].into(),
        master_addr: "n1".into(),
        master_port: 20_000,
        checkpoint_dir: String::new(),
        checkpoint_keep: 3,
        resume_from: Default::default(),
        holders: Default::default(),
        restart_count: 0,
        lost_node: LostNodePolicy::Restart,
        grace_ms: 10_000,
        ..LaunchTask::default()
    };
    let task = |rank: u32| LaunchTask {
        key: key(job, rank),
        local_rank: rank,
        gpus: vec![GpuShare {
            gpu: 3,
            milligpu: 1 + rank % 100,
        }],
        ..first.clone()
    };
    (0..count).map(task).collect()
}

/// Returns the encoded size and decoded content of each message that an agent receives.
fn send_in_parts(directive: &Directive, supports_groups: bool) -> Vec<(usize, Directive)> {
    DirectiveParts::new(directive.clone(), supports_groups)
        .map(|part| {
            let bytes = part.encode_to_vec();
            let decoded = v1::Directive::decode(bytes.as_slice()).expect("valid protobuf");
            assert!(supports_groups || decoded.launch_groups.is_empty());
            (bytes.len(), decoded.try_into().expect("a valid directive"))
        })
        .collect()
}

fn directive(launch: Vec<LaunchTask>) -> Directive {
    let tombstone = Tombstone {
        job: JobId(1),
        through: Epoch(1),
    };
    Directive {
        cluster_id: 7,
        term: 3,
        applied: 9,
        lease_ms: 8_000,
        launch,
        stop: vec![tombstone],
        stop_notes: vec![StopNotice {
            job: JobId(1),
            epoch: Epoch(1),
            cause: StopCause::TimeLimit,
        }],
        forget: vec![key(1, 0)],
        show_stacks: vec![key(2, 0)],
        ..Directive::default()
    }
}

#[test]
fn large_gang_stays_below_message_limit() {
    // 3,500 copies of the environment take 68 MiB.
    let directive = directive(tasks(2, 3_500));
    let unsplit_len = v1::Directive::from(&directive).encoded_len();
    assert!(
        unsplit_len > MAX_RESPONSE_BYTES,
        "the fixture must not fit into one message"
    );
    for supports_groups in [false, true] {
        let parts = send_in_parts(&directive, supports_groups);
        assert_eq!(parts.len() == 1, supports_groups, "{} parts", parts.len());
        let mut received = Vec::new();
        let last = parts.len() - 1;
        for (index, (bytes, part)) in parts.into_iter().enumerate() {
            assert!(bytes < MAX_PART_BYTES, "{bytes} bytes");
            assert_eq!(part.cluster_id, directive.cluster_id);
            assert_eq!(part.term, directive.term);
            assert_eq!(part.applied, directive.applied);
            assert_eq!(part.lease_ms, directive.lease_ms);
            assert_eq!(part.stop.is_empty(), index != 0, "stops are sent first");
            assert_eq!(part.stop_notes.is_empty(), index != 0);
            assert_eq!(part.forget.is_empty(), index != 0);
            assert_eq!(part.show_stacks.is_empty(), index != last);
            received.extend(part.launch);
        }
        // `assert_eq!` would print all those megabytes on failure.
        assert!(received == directive.launch, "tasks changed in transit");
    }
}

#[test]
fn directive_with_many_jobs_is_split() {
    // Tasks of different jobs share nothing, so launch groups do not help.
    let jobs = (10..4_000).flat_map(|job| tasks(job, 1));
    let directive = directive(jobs.collect());
    for supports_groups in [false, true] {
        let parts = send_in_parts(&directive, supports_groups);
        assert!(parts.len() > 1);
        assert!(parts.iter().all(|(bytes, _)| *bytes < MAX_PART_BYTES));
        let received = parts.into_iter().flat_map(|(_, part)| part.launch);
        assert!(received.eq(directive.launch.iter().cloned()));
    }
}

#[test]
fn small_directive_is_one_message() {
    for launch in [Vec::new(), tasks(2, 2)] {
        let directive = directive(launch);
        for supports_groups in [false, true] {
            let parts = send_in_parts(&directive, supports_groups);
            let [(_, only)] = parts.as_slice() else {
                panic!("{} parts", parts.len())
            };
            assert_eq!(*only, directive);
        }
    }
}
