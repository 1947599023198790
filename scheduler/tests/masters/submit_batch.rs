//! Tests of `SubmitBatch`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_proto::v1::pods_client::PodsClient;
use berth_proto::{MAX_BATCH_JOBS, MAX_REQUEST_BYTES, v1};
use berth_scheduler::MasterConfig;
use berth_types::ApiError;

use crate::support::{
    DEADLINE, RunningMaster, configs, expect_error, free_ports, job, ok, one_master, spec,
    submission, submit, until,
};

async fn send(
    master: &RunningMaster,
    jobs: &[v1::SubmitRequest],
) -> Vec<Result<v1::SubmitResponse, ApiError>> {
    let batch = v1::SubmitBatchRequest {
        jobs: jobs.to_vec(),
    };
    let results = ok(master.jobs().submit_batch(batch)).await.results;
    assert_eq!(results.len(), jobs.len());
    results
        .into_iter()
        .map(v1::SubmitResult::into_result)
        .collect()
}

fn named(names: &[&str]) -> Vec<v1::SubmitRequest> {
    (0..)
        .zip(names)
        .map(|(n, name)| submission(n, &spec(name, 0)))
        .collect()
}

/// Starts a master with an audit log, and a hook that goes by the job's name.
async fn master_with_hook(dir: &Path) -> RunningMaster {
    let hook = dir.join("hook");
    let script =
        "#!/bin/sh\ncase $(cat) in *unwanted*) exit 1;; *sluggish*) sleep 2.1;; esac\necho {}\n";
    std::fs::write(&hook, script).unwrap();
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
    let text = format!(
        "id = 1\ndata_dir = '{dir}/data'\nlisten = '{address}'\naudit_log = '{dir}/audit'\n\
         [submit_hook]\ncommand = '{dir}/hook'\n[[masters]]\nid = 1\naddress = '{address}'\n",
        dir = dir.display(),
        address = std::net::SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0])),
    );
    let config = MasterConfig::parse(&text, Path::new("test.toml")).unwrap();
    let master = RunningMaster::start(&config).await;
    ok(master.cluster().status(v1::StatusRequest {})).await;
    master
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_gets_ids_in_order_through_any_master_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let mut masters = Vec::new();
    for config in configs(dir.path(), &free_ports(3)) {
        masters.push(RunningMaster::start(&config).await);
    }
    for master in &masters {
        ok(master.cluster().status(v1::StatusRequest {})).await;
    }
    // More than one slice.
    let count = 130;
    for (index, master) in masters.iter().enumerate() {
        let first = 1 + index as u64 * count;
        let jobs: Vec<_> = (first..first + count)
            .map(|n| submission(n, &spec(&format!("j{n}"), 0)))
            .collect();
        for (target, is_repeat) in [(master, false), (&masters[(index + 1) % 3], true)] {
            for (id, result) in (first..).zip(send(target, &jobs).await) {
                let accepted = result.unwrap();
                assert_eq!(accepted.job, id);
                assert!(accepted.duplicate || !is_repeat);
            }
        }
        assert_eq!(
            job(&mut master.jobs(), first).await.spec.name,
            format!("j{first}")
        );
    }
    for master in masters {
        master.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_job_of_a_batch_has_the_result_and_audit_line_of_a_single_call() {
    let dir = tempfile::tempdir().unwrap();
    let master = master_with_hook(dir.path()).await;
    let mut jobs = named(&["first", "unwanted", "keyless", "reuses", "last"]);
    jobs[2].key.clear();
    jobs[3].key = jobs[0].key.clone();
    let results = send(&master, &jobs).await;
    assert_eq!(results[0].as_ref().unwrap().job, 1);
    assert_eq!(results[4].as_ref().unwrap().job, 2);
    for (request, result) in jobs.iter().zip(results) {
        let alone = master.jobs().submit(request.clone()).await;
        assert_eq!(
            result.err(),
            alone.err().as_ref().map(berth_proto::from_status)
        );
    }

    let read = async || {
        let text = std::fs::read_to_string(dir.path().join("audit")).unwrap();
        if text.matches('\n').count() == 2 * jobs.len() {
            Ok(text)
        } else {
            Err(text)
        }
    };
    let (text, _) = until("all lines are written", DEADLINE, read)
        .await
        .unwrap();
    let lines: Vec<serde_json::Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    for (batched, alone) in lines.iter().zip(&lines[jobs.len()..]) {
        for key in ["call", "who", "role", "object", "result", "reason"] {
            assert_eq!(batched[key], alone[key], "{text}");
        }
    }
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_hook_leaves_the_rest_of_a_batch_for_another_call() {
    let dir = tempfile::tempdir().unwrap();
    let master = master_with_hook(dir.path()).await;
    let jobs = named(&["sluggish", "next"]);
    let results = send(&master, &jobs).await;
    assert_eq!(results[0].as_ref().unwrap().job, 1);
    assert_eq!(results[1].as_ref().unwrap_err().reason, "BATCH_TIMEOUT");
    assert_eq!(send(&master, &jobs[1..]).await.remove(0).unwrap().job, 2);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_batches_and_commands_from_a_bridge_create_no_job() {
    let (_dir, master) = one_master().await;
    let long_name = "a".repeat(MAX_REQUEST_BYTES);
    for jobs in [named(&["a"; MAX_BATCH_JOBS + 1]), named(&["a", &long_name])] {
        let error = expect_error(master.jobs().submit_batch(v1::SubmitBatchRequest { jobs })).await;
        assert_eq!(error.reason, "BATCH_TOO_LARGE");
    }
    for count in [0, MAX_BATCH_JOBS] {
        let results = send(&master, &vec![v1::SubmitRequest::default(); count]).await;
        assert!(results.iter().all(Result::is_err));
    }
    let batch = v1::SubmitBatchRequest {
        jobs: named(&["a"]),
    };
    let mut response = ok(PodsClient::new(master.channel()).submit_batch(batch)).await;
    let error = response.results.remove(0).into_result().unwrap_err();
    assert!(error.message.contains("spec.pods"), "{error}");
    assert_eq!(submit(&mut master.jobs(), 0, &spec("b", 0)).await, 1);
    master.stop().await;
}
