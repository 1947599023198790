//! Invalid requests get a clear error that names the field, and change nothing.

use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::{from_status, v1};
use berth_tests::{ClusterOptions, TestCluster, client, spec};
use berth_types::{ApiError, ErrorKind};
use tonic::Status;

/// Label, mutation that invalidates the request, expected error kind, and the field that the error must name.
type InvalidCase = (
    &'static str,
    fn(&mut v1::SubmitRequest),
    ErrorKind,
    &'static str,
);

fn job(request: &mut v1::SubmitRequest) -> &mut v1::JobSpec {
    request.spec.as_mut().unwrap()
}

fn group(request: &mut v1::SubmitRequest) -> &mut v1::GroupSpec {
    &mut job(request).groups[0]
}

fn resources(request: &mut v1::SubmitRequest) -> &mut v1::Resources {
    group(request).resources.get_or_insert_default()
}

const INVALID_SUBMISSIONS: &[InvalidCase] = &[
    (
        "no key",
        |r| r.key.clear(),
        ErrorKind::InvalidArgument,
        "key",
    ),
    (
        "no UUID",
        |r| r.key = "mine".into(),
        ErrorKind::InvalidArgument,
        "key",
    ),
    (
        "a UUID of version 4",
        |r| r.key = "7c9e6679-7425-40de-944b-e07fc1f90ae7".into(),
        ErrorKind::InvalidArgument,
        "key",
    ),
    (
        "no job",
        |r| r.spec = None,
        ErrorKind::InvalidArgument,
        "spec",
    ),
    (
        "no name",
        |r| job(r).name.clear(),
        ErrorKind::InvalidArgument,
        "name",
    ),
    (
        "a name of 300 bytes",
        |r| job(r).name = "n".repeat(300),
        ErrorKind::InvalidArgument,
        "name",
    ),
    (
        "a name with a control character",
        |r| job(r).name = "a\u{1b}[2J".into(),
        ErrorKind::InvalidArgument,
        "name",
    ),
    (
        "a role that waits for no group",
        |r| group(r).role.get_or_insert_default().after = vec!["none".into()],
        ErrorKind::InvalidArgument,
        "after",
    ),
    (
        "a role without time to start",
        |r| group(r).role.get_or_insert_default().start_timeout_ms = Some(0),
        ErrorKind::InvalidArgument,
        "start_timeout",
    ),
    (
        "no group",
        |r| job(r).groups.clear(),
        ErrorKind::InvalidArgument,
        "groups",
    ),
    (
        "a thousand groups",
        |r| {
            let template = group(r).clone();
            job(r).groups = vec![template; 1000];
        },
        ErrorKind::InvalidArgument,
        "groups",
    ),
    (
        "no command",
        |r| group(r).command.clear(),
        ErrorKind::InvalidArgument,
        "groups[0].command",
    ),
    (
        "a command with a NUL",
        |r| group(r).command = vec!["a\0b".into()],
        ErrorKind::InvalidArgument,
        "groups[0].command",
    ),
    (
        "no workers",
        |r| group(r).min_workers = 0,
        ErrorKind::InvalidArgument,
        "groups[0].min_workers",
    ),
    (
        "most below least",
        |r| {
            group(r).min_workers = 4;
            group(r).max_workers = Some(3);
        },
        ErrorKind::InvalidArgument,
        "groups[0].max_workers",
    ),
    (
        "four billion workers",
        |r| group(r).min_workers = u32::MAX,
        ErrorKind::InvalidArgument,
        "groups",
    ),
    (
        "one and a half GPUs",
        |r| resources(r).milligpu = 1500,
        ErrorKind::InvalidArgument,
        "groups[0].resources",
    ),
    (
        "a GPU model without GPUs",
        |r| resources(r).gpu_types = vec!["a100".into()],
        ErrorKind::InvalidArgument,
        "groups[0].resources",
    ),
    (
        "more GPUs than any node has",
        |r| resources(r).milligpu = 3_000,
        ErrorKind::InvalidArgument,
        "groups[0].resources.gpus",
    ),
    (
        "more memory than any node has",
        |r| resources(r).mem_bytes = u64::MAX,
        ErrorKind::InvalidArgument,
        "groups[0].resources.mem",
    ),
    (
        "more CPUs than any node has",
        |r| resources(r).millicpu = u32::MAX,
        ErrorKind::InvalidArgument,
        "groups[0].resources.cpu",
    ),
    (
        "a GPU model that no node has",
        |r| {
            resources(r).milligpu = 1_000;
            resources(r).gpu_types = vec!["tpu".into()];
        },
        ErrorKind::InvalidArgument,
        "groups[0].resources.gpu",
    ),
    (
        "labels that no node has",
        |r| drop(group(r).node_labels.insert("zone".into(), "nowhere".into())),
        ErrorKind::InvalidArgument,
        "groups[0].node_labels",
    ),
    (
        "a gang larger than the cluster",
        |r| {
            resources(r).milligpu = 1_000;
            group(r).min_workers = 5;
        },
        ErrorKind::InvalidArgument,
        "groups[0].min_workers",
    ),
    (
        "a directory that is not absolute",
        |r| job(r).work_dir = "here".into(),
        ErrorKind::InvalidArgument,
        "work_dir",
    ),
    (
        "an environment variable without a name",
        |r| drop(job(r).env.insert(String::new(), "x".into())),
        ErrorKind::InvalidArgument,
        "env",
    ),
    (
        "an environment of 100 KiB",
        |r| drop(job(r).env.insert("LARGE".into(), "x".repeat(100 << 10))),
        ErrorKind::InvalidArgument,
        "env",
    ),
    (
        "no checkpoint kept",
        |r| job(r).checkpoint.get_or_insert_default().keep = Some(0),
        ErrorKind::InvalidArgument,
        "checkpoint.keep",
    ),
    (
        "a lost-node rule that is not known",
        |r| job(r).restart.get_or_insert_default().on_lost_node = 99,
        ErrorKind::InvalidArgument,
        "restart.on_lost_node",
    ),
];

async fn start_cluster() -> TestCluster {
    let options = ClusterOptions {
        masters: 1,
        agents: 2,
        ..ClusterOptions::default()
    };
    TestCluster::start(options).await.unwrap()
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
    let cluster = start_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let events = client.events().await.unwrap().len();
    for (label, mutate, kind, field) in INVALID_SUBMISSIONS {
        let mut request = v1::SubmitRequest {
            key: client::new_key(),
            spec: Some(Box::new(spec::shell("good", "true"))),
            versioned: None,
        };
        mutate(&mut request);
        let error = expect_error(label, jobs.submit(request).await);
        assert_eq!(error.kind, *kind, "{label}: {error:?}");
        assert!(
            error.fields.iter().any(|(name, _, _)| name.contains(field)),
            "{label}: `{field}` is not named in {error:?}"
        );
    }
    // All validation errors are reported together.
    let mut request = v1::SubmitRequest {
        key: client::new_key(),
        spec: Some(Box::new(spec::shell("", "true"))),
        versioned: None,
    };
    job(&mut request).work_dir = "here".into();
    group(&mut request).min_workers = 0;
    let error = expect_error("three faults", jobs.submit(request).await);
    assert_eq!(error.fields.len(), 3, "{error:?}");

    assert!(
        client.jobs(true).await.unwrap().is_empty(),
        "a refused submission made a job"
    );
    assert_eq!(
        client.events().await.unwrap().len(),
        events,
        "something happened"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_is_bound_to_one_job() {
    let cluster = start_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let key = client::new_key();
    let submit = |name: &str| v1::SubmitRequest {
        key: key.clone(),
        spec: Some(Box::new(spec::shell(name, "true"))),
        versioned: None,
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
    let cluster = start_cluster().await;
    let client = cluster.client().unwrap();
    let mut jobs = JobsClient::new(client.channel(0));
    let mut large = spec::shell("large", "true");
    large.env.insert("LARGE".into(), "x".repeat(2 << 20));
    let request = v1::SubmitRequest {
        key: client::new_key(),
        spec: Some(Box::new(large)),
        versioned: None,
    };
    let error = expect_error("2 MiB", jobs.submit(request).await);
    assert_eq!(error.reason, "MESSAGE_TOO_LARGE", "{error:?}");
    assert!(client.jobs(true).await.unwrap().is_empty());
    // The connection remains usable.
    client.submit(&spec::shell("small", "true")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_jobs_nodes_and_masters_are_not_found() {
    let cluster = start_cluster().await;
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
    assert_eq!(members(&before), members(&after));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_ids_and_addresses_are_rejected() {
    let cluster = start_cluster().await;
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
        let add = expect_error(field, masters.add_master(add).await);
        assert_eq!(add.fields[0].0, field, "{add:?}");
    }
    let after = client.status().await.unwrap();
    assert_eq!(members(&before), members(&after));
}

fn members(status: &v1::StatusResponse) -> (u64, Vec<u64>) {
    (status.term, status.masters.iter().map(|m| m.id).collect())
}

async fn first_chunk(
    response: Result<tonic::Response<tonic::Streaming<v1::LogChunk>>, Status>,
) -> Result<Option<v1::LogChunk>, Status> {
    response?.into_inner().message().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn master_survives_garbage_on_its_port() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let cluster = start_cluster().await;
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
