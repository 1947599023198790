//! Helpers for starting in-process masters and calling them over gRPC.

pub(crate) mod agent;
pub(crate) mod tls;

use std::net::TcpListener;
use std::path::Path;

use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::{from_status, v1};
use berth_scheduler::{Master, MasterConfig, RunError};
use berth_types::{ApiError, GroupSpec, JobSpec, JobView, WorkerResources};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

pub(crate) use berth_testkit::wait::{DEADLINE, until};

pub(crate) struct RunningMaster {
    pub(crate) address: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), RunError>>,
}

impl RunningMaster {
    pub(crate) async fn start(config: &MasterConfig) -> RunningMaster {
        // `BERTH_LOG=info cargo nextest run --no-capture` shows the masters' logs.
        let filter = tracing_subscriber::EnvFilter::from_env("BERTH_LOG");
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_test_writer()
            .try_init();
        let master = Master::start(config).await.expect("the master starts");
        let address = master.address().to_string();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(master.run_until(async {
            let _ = stopped.await;
        }));
        RunningMaster {
            address,
            stop,
            task,
        }
    }

    /// Shuts the master down gracefully.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(());
        self.task.await.unwrap().expect("the master stops cleanly");
    }

    /// Waits until the cluster has the version of this release.
    pub(crate) async fn wait_until_upgraded(&self) {
        let upgraded = async || {
            let status = ok(self.cluster().status(v1::StatusRequest {})).await;
            match status.cluster_version {
                berth_types::cluster_version::RELEASE_0_5.. => Ok(()),
                version => Err(version.to_string()),
            }
        };
        until("the cluster is upgraded", DEADLINE, upgraded)
            .await
            .unwrap();
    }

    pub(crate) fn channel(&self) -> Channel {
        berth_proto::connect(&self.address).unwrap()
    }

    pub(crate) fn jobs(&self) -> JobsClient<Channel> {
        JobsClient::new(self.channel()).max_encoding_message_size(64 << 20)
    }

    pub(crate) fn nodes(&self) -> NodesClient<Channel> {
        NodesClient::new(self.channel())
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }
}

/// Ports that were free a moment ago.
pub(crate) fn free_ports(n: usize) -> Vec<u16> {
    // All listeners are open at once, so that the ports differ.
    let listeners: Vec<_> = (0..n)
        .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
        .collect();
    listeners
        .iter()
        .map(|listener| listener.local_addr().unwrap().port())
        .collect()
}

/// Configurations of a new cluster, one per port. They check the state's invariants after every log entry.
pub(crate) fn configs(dir: &Path, ports: &[u16]) -> Vec<MasterConfig> {
    let masters: String = (1..)
        .zip(ports)
        .map(|(id, port)| format!("[[masters]]\nid = {id}\naddress = '127.0.0.1:{port}'\n"))
        .collect();
    // Long timeouts keep a busy test machine from losing nodes or the leader. A single master cannot lose its
    // leadership, and starts faster with the default.
    let election = if ports.len() > 1 {
        "election = '2s'\n"
    } else {
        ""
    };
    let config = |(id, port): (usize, &u16)| {
        let data_dir = dir.join(format!("m{id}"));
        let text = format!(
            "id = {id}\ndata_dir = '{}'\nlisten = '127.0.0.1:{port}'\ncheck_every = 1\n[timeouts]\nnode = '2m'\n{election}{masters}",
            data_dir.display()
        );
        MasterConfig::parse(&text, Path::new("test.toml")).unwrap()
    };
    (1..).zip(ports).map(config).collect()
}

/// Returns a job with one worker.
pub(crate) fn spec(name: &str, milligpu: u32) -> JobSpec {
    JobSpec {
        name: name.into(),
        user: "ada".into(),
        groups: vec![GroupSpec {
            name: "workers".into(),
            command: vec!["true".into()],
            min_workers: 1,
            max_workers: 1,
            gang: true,
            resources: WorkerResources {
                milligpu,
                ..WorkerResources::default()
            },
            ..GroupSpec::default()
        }]
        .into(),
        ..JobSpec::default()
    }
}

/// Returns a UUIDv7 for the current time, made unique by `n`.
pub(crate) fn submission_key(n: u64) -> u128 {
    let timestamp = u128::from(berth_tls::now_ms()) << 80;
    let version_and_variant: u128 = (0x7 << 76) | (0b10 << 62);
    timestamp | version_and_variant | u128::from(n)
}

/// Returns a request whose idempotency key is made unique by `n`.
pub(crate) fn submission(n: u64, spec: &JobSpec) -> v1::SubmitRequest {
    v1::SubmitRequest::new(submission_key(n), spec)
}

/// The error of a call that must fail within the deadline.
pub(crate) async fn expect_error<T: std::fmt::Debug>(
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> ApiError {
    from_status(&with_deadline(call).await.expect_err("the call must fail"))
}

/// The answer of a call that must succeed within the deadline.
pub(crate) async fn ok<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> T {
    with_deadline(call).await.unwrap().into_inner()
}

/// Awaits `work`, and panics if it exceeds the test deadline.
pub(crate) async fn with_deadline<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work)
        .await
        .expect("the test deadline has passed")
}

/// Starts a single master, and waits until it leads.
pub(crate) async fn one_master() -> (tempfile::TempDir, RunningMaster) {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), &free_ports(1)).remove(0);
    let master = RunningMaster::start(&config).await;
    // The call returns once the master leads. An agent that connected earlier would be turned away.
    ok(master.cluster().status(v1::StatusRequest {})).await;
    (dir, master)
}

/// Submits a job under key `n`, and returns its id.
pub(crate) async fn submit(jobs: &mut JobsClient<Channel>, n: u64, spec: &JobSpec) -> u64 {
    ok(jobs.submit(submission(n, spec))).await.job
}

pub(crate) async fn job(jobs: &mut JobsClient<Channel>, id: u64) -> JobView {
    let job = ok(jobs.get(v1::GetJobRequest { job: id })).await;
    JobView::try_from(job).unwrap()
}

pub(crate) async fn wait_until_finished(jobs: &mut JobsClient<Channel>, id: u64) -> JobView {
    let poll = async || match job(jobs, id).await {
        view if view.state.is_final() => Ok(view),
        view => Err(format!("{:?}", view.state)),
    };
    let (view, _) = until("the job ends", DEADLINE, poll).await.unwrap();
    view
}

/// All output of rank 0.
pub(crate) async fn output(jobs: &mut JobsClient<Channel>, job: u64) -> Vec<u8> {
    let request = v1::LogsRequest {
        job,
        ..Default::default()
    };
    let mut chunks = ok(jobs.logs(request)).await;
    let mut output = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        output.extend_from_slice(&chunk.data);
    }
    output
}

pub(crate) async fn cancel_job(jobs: &mut JobsClient<Channel>, job: u64) -> v1::Done {
    let user = "ada".to_owned();
    ok(jobs.cancel(v1::CancelJobRequest { job, user })).await
}

/// Returns a request for ada's job file, whose idempotency key is made unique by `n`.
pub(crate) fn job_file(n: u64, text: &str) -> v1::SubmitFileRequest {
    v1::SubmitFileRequest {
        key: format!("{:032x}", submission_key(n)),
        text: text.into(),
        user: "ada".into(),
        ..Default::default()
    }
}
