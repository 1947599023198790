//! Invalid requests get a clear error that names the field, and change nothing.

use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::{from_status, v1};
use berth_tests::{client, spec};
use berth_types::{ApiError, ErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Status;

use crate::harness::small_cluster;

/// Label, the field that the error must name, and the mutation that invalidates the request.
type InvalidCase = (&'static str, &'static str, fn(&mut v1::SubmitRequest));

fn job(request: &mut v1::SubmitRequest) -> &mut v1::JobSpec {
    request.spec.as_mut().unwrap()
}

fn group(request: &mut v1::SubmitRequest) -> &mut v1::GroupSpec {
    &mut job(request).groups[0]
}

fn resources(request: &mut v1::SubmitRequest) -> &mut v1::Resources {
    group(request).resources.get_or_insert_default()
}

/// The cases that exceed the cluster assume `small_cluster`: two nodes with two GPUs each.
const INVALID_SUBMISSIONS: &[InvalidCase] = &[
    ("no key", "key", |r| r.key.clear()),
    ("a key that is not a UUID", "key", |r| r.key = "mine".into()),
    ("a UUID of version 4", "key", |r| {
        r.key = "7c9e6679-7425-40de-944b-e07fc1f90ae7".into()
    }),
    ("no job", "spec", |r| r.spec = None),
    ("no name", "name", |r| job(r).name.clear()),
    ("a name of 300 bytes", "name", |r| {
        job(r).name = "n".repeat(300)
    }),
    ("a name with a control character", "name", |r| {
        job(r).name = "a\u{1b}[2J".into()
    }),
    ("a role that waits for an unknown group", "after", |r| {
        group(r).role.get_or_insert_default().after = vec!["none".into()]
    }),
    (
        "a role with a start timeout of zero",
        "start_timeout",
        |r| group(r).role.get_or_insert_default().start_timeout_ms = Some(0),
    ),
    ("no group", "groups", |r| job(r).groups.clear()),
    ("a thousand groups", "groups", |r| {
        let template = group(r).clone();
        job(r).groups = vec![template; 1000];
    }),
    ("no command", "groups[0].command", |r| {
        group(r).command.clear()
    }),
    ("a command with a NUL", "groups[0].command", |r| {
        group(r).command = vec!["a\0b".into()]
    }),
    ("no workers", "groups[0].min_workers", |r| {
        group(r).min_workers = 0
    }),
    (
        "a maximum below the minimum",
        "groups[0].max_workers",
        |r| {
            group(r).min_workers = 4;
            group(r).max_workers = Some(3);
        },
    ),
    ("four billion workers", "groups", |r| {
        group(r).min_workers = u32::MAX
    }),
    ("one and a half GPUs", "groups[0].resources", |r| {
        resources(r).milligpu = 1500
    }),
    ("a GPU model without GPUs", "groups[0].resources", |r| {
        resources(r).gpu_types = vec!["a100".into()]
    }),
    (
        "more GPUs than any node has",
        "groups[0].resources.gpus",
        |r| resources(r).milligpu = 3_000,
    ),
    (
        "more memory than any node has",
        "groups[0].resources.mem",
        |r| resources(r).mem_bytes = u64::MAX,
    ),
    (
        "more CPUs than any node has",
        "groups[0].resources.cpu",
        |r| resources(r).millicpu = u32::MAX,
    ),
    (
        "a GPU model that no node has",
        "groups[0].resources.gpu",
        |r| {
            resources(r).milligpu = 1_000;
            resources(r).gpu_types = vec!["tpu".into()];
        },
    ),
    ("labels that no node has", "groups[0].node_labels", |r| {
        group(r).node_labels.insert("zone".into(), "nowhere".into());
    }),
    (
        "a gang larger than the cluster",
        "groups[0].min_workers",
        |r| {
            resources(r).milligpu = 1_000;
            group(r).min_workers = 5;
        },
    ),
    ("a directory that is not absolute", "work_dir", |r| {
        job(r).work_dir = "here".into()
    }),
    ("an environment variable without a name", "env", |r| {
        job(r).env.insert(String::new(), "x".into());
    }),
    ("an environment of 100 KiB", "env", |r| {
        job(r).env.insert("LARGE".into(), "x".repeat(100 << 10));
    }),
    ("no checkpoint kept", "checkpoint.keep", |r| {
        job(r).checkpoint.get_or_insert_default().keep = Some(0)
    }),
    (
        "a lost-node rule that is not known",
        "restart.on_lost_node",
        |r| job(r).restart.get_or_insert_default().on_lost_node = 99,
    ),
];

fn submit_request(name: &str) -> v1::SubmitRequest {
    v1::SubmitRequest {
        key: client::new_key(),
        spec: Some(Box::new(spec::shell(name, "true"))),
        versioned: None,
    }
}

fn expect_error<T: std::fmt::Debug>(label: &str, response: Result<T, Status>) -> ApiError {
    let status = response.expect_err(label);
    let error = from_status(&status);
    assert!(
        !error.reason.is_empty() && !error.hint.is_empty(),
        "{label}: {error:?}"
    );
    error
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_submissions_name_the_field() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let events = client.events().await.unwrap().len();
    for (label, field, mutate) in INVALID_SUBMISSIONS {
        let mut request = submit_request("good");
        mutate(&mut request);
        let error = expect_error(label, jobs.submit(request).await);
        assert_eq!(error.kind, ErrorKind::InvalidArgument, "{label}: {error:?}");
        assert!(
            error.fields.iter().any(|(name, _, _)| name.contains(field)),
            "{label}: `{field}` is not named in {error:?}"
        );
    }

    // All validation errors are reported together.
    let mut request = submit_request("");
    job(&mut request).work_dir = "here".into();
    group(&mut request).min_workers = 0;
    let error = expect_error("three faults", jobs.submit(request).await);
    assert_eq!(error.fields.len(), 3, "{error:?}");

    assert!(
        client.jobs(true).await.unwrap().is_empty(),
        "a refused submission created a job"
    );
    assert_eq!(
        client.events().await.unwrap().len(),
        events,
        "a refused submission emitted an event"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_is_bound_to_one_job() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let key = client::new_key();
    let submit = |name: &str| v1::SubmitRequest {
        key: key.clone(),
        ..submit_request(name)
    };
    let first = jobs.submit(submit("one")).await.unwrap().into_inner();
    let retry = jobs.submit(submit("one")).await.unwrap().into_inner();
    assert_eq!((retry.job, retry.duplicate), (first.job, true));
    let other = expect_error("another job", jobs.submit(submit("two")).await);
    assert_eq!(other.kind, ErrorKind::AlreadyExists, "{other:?}");
    assert_eq!(client.jobs(true).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_message_is_rejected() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let mut request = submit_request("large");
    let value = "x".repeat(2 * berth_proto::MAX_REQUEST_BYTES);
    job(&mut request).env.insert("LARGE".into(), value);
    let error = expect_error("2 MiB", jobs.submit(request).await);
    assert_eq!(error.reason, "MESSAGE_TOO_LARGE", "{error:?}");
    assert!(client.jobs(true).await.unwrap().is_empty());
    // The connection remains usable.
    client.submit(&spec::shell("small", "true")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_jobs_nodes_and_masters_are_not_found() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let mut nodes = NodesClient::new(client.channel(0));
    let mut masters = ClusterClient::new(client.channel(0));
    let before = client.status().await.unwrap();
    let job = u64::MAX;
    let user = "tests".to_owned();
    let name = "n9".to_owned();
    let logs = v1::LogsRequest {
        job,
        ..Default::default()
    };
    let drain = v1::DrainRequest {
        name: name.clone(),
        ..Default::default()
    };
    let errors = [
        expect_error("get", jobs.get(v1::GetJobRequest { job }).await),
        expect_error(
            "cancel",
            jobs.cancel(v1::CancelJobRequest { job, user }).await,
        ),
        expect_error("why", jobs.why(v1::WhyRequest { job }).await),
        expect_error("logs", first_chunk(jobs.logs(logs).await).await),
        expect_error(
            "node",
            nodes.get(v1::GetNodeRequest { name: name.clone() }).await,
        ),
        expect_error("drain", nodes.drain(drain).await),
        expect_error(
            "undrain",
            nodes
                .undrain(v1::UndrainRequest { name: name.clone() })
                .await,
        ),
        expect_error("fence", nodes.fence(v1::FenceRequest { name }).await),
        expect_error(
            "master",
            masters
                .remove_master(v1::RemoveMasterRequest { id: 9 })
                .await,
        ),
    ];
    for error in &errors {
        assert_eq!(error.kind, ErrorKind::NotFound, "{error:?}");
    }
    let after = client.status().await.unwrap();
    assert_eq!(term_and_members(&before), term_and_members(&after));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_ids_and_addresses_are_rejected() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let mut masters = ClusterClient::new(client.channel(0));
    let before = client.status().await.unwrap();
    let zero = expect_error("job 0", jobs.get(v1::GetJobRequest { job: 0 }).await);
    assert!(
        matches!(zero.kind, ErrorKind::NotFound | ErrorKind::InvalidArgument),
        "{zero:?}"
    );
    for (id, address, field) in [(0, "127.0.0.1:1", "id"), (9, "nowhere", "address")] {
        let add = v1::AddMasterRequest {
            id,
            address: address.into(),
            replaces: None,
        };
        let error = expect_error(field, masters.add_master(add).await);
        let (named_field, _, _) = &error.fields[0];
        assert_eq!(named_field, field, "{error:?}");
    }
    let after = client.status().await.unwrap();
    assert_eq!(term_and_members(&before), term_and_members(&after));
}

fn term_and_members(status: &v1::StatusResponse) -> (u64, Vec<u64>) {
    (status.term, status.masters.iter().map(|m| m.id).collect())
}

/// A streaming call may report its error either at once or in place of its first message.
async fn first_chunk(
    response: Result<tonic::Response<tonic::Streaming<v1::LogChunk>>, Status>,
) -> Result<Option<v1::LogChunk>, Status> {
    response?.into_inner().message().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn master_survives_garbage_on_its_port() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let address = &cluster.addresses()[0];
    let noise: &[&[u8]] = &[
        b"",
        b"GET / HTTP/1.1\r\n\r\n",
        &[0xff; 4096],
        // The HTTP/2 preface, then a frame header that claims 16 MiB.
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\x00\x00\x00\x00\x00\x00",
    ];
    for bytes in noise {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
    }
    client.submit(&spec::shell("after", "true")).await.unwrap();
}
