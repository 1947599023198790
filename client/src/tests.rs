use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::cluster_server::{Cluster, ClusterServer};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{ApiError, ErrorKind, JobSpec};
use futures_util::stream::Empty;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, async_trait};

use crate::{Client, Error};

/// A cluster whose first answer to each removal is lost.
struct Forgetful {
    members: Mutex<Vec<u64>>,
    version: u32,
}

#[async_trait]
impl Cluster for Forgetful {
    type SnapshotStream = Empty<Result<v1::SnapshotChunk, Status>>;

    async fn members(
        &self,
        _: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersResponse>, Status> {
        let members = self.members.lock().unwrap();
        let master = |&id| v1::Master {
            id,
            ..v1::Master::default()
        };
        Ok(Response::new(v1::MembersResponse {
            masters: members.iter().map(master).collect(),
            ..v1::MembersResponse::default()
        }))
    }

    async fn remove_master(
        &self,
        request: Request<v1::RemoveMasterRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let id = request.into_inner().id;
        let mut members = self.members.lock().unwrap();
        let before = members.len();
        members.retain(|&member| member != id);
        Err(if members.len() < before {
            Status::unavailable("the connection broke")
        } else {
            Status::not_found(format!("there is no master {id}"))
        })
    }

    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(v1::StatusResponse {
            cluster_version: self.version,
            ..v1::StatusResponse::default()
        }))
    }

    async fn add_master(
        &self,
        _: Request<v1::AddMasterRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn snapshot(
        &self,
        _: Request<v1::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn events(
        &self,
        _: Request<v1::EventsRequest>,
    ) -> Result<Response<v1::EventsResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn report(
        &self,
        _: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// Refuses calls about jobs for these reasons, the last first.
#[derive(Clone)]
struct Refusing(Arc<Mutex<Vec<&'static str>>>);

impl tonic::server::NamedService for Refusing {
    const NAME: &'static str = "berth.v1.Jobs";
}

impl Service<http::Request<Body>> for Refusing {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        let reason = self.0.lock().unwrap().pop().unwrap();
        let error = ApiError::new(ErrorKind::InvalidArgument, reason, reason, "");
        ready(Ok(berth_proto::to_status(&error).into_http()))
    }
}

/// A cluster of 0.1.0.
async fn served() -> String {
    served_with(4, None).await
}

async fn served_with(version: u32, jobs: Option<Refusing>) -> String {
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = incoming.local_addr().unwrap().to_string();
    let cluster = ClusterServer::new(Forgetful {
        members: Mutex::new(vec![1, 2, 3]),
        version,
    });
    let mut server = Server::builder().add_service(cluster);
    if let Some(jobs) = jobs {
        server = server.add_service(jobs);
    }
    tokio::spawn(server.serve_with_incoming(incoming));
    address
}

/// Takes no connection and refuses none, as a machine that is off. The sockets have to be kept.
async fn off() -> (String, Vec<tokio::net::TcpStream>, tokio::net::TcpListener) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    let mut queue = Vec::new();
    let moment = Duration::from_millis(100);
    // Until its queue is full, from which nobody takes anything.
    while let Ok(stream) =
        tokio::time::timeout(moment, tokio::net::TcpStream::connect(address)).await
    {
        queue.push(stream.unwrap());
    }
    (address.to_string(), queue, listener)
}

#[tokio::test]
async fn masters_that_are_off_are_not_waited_for_one_after_the_other() {
    let mut machines = Vec::new();
    for _ in 0..7 {
        machines.push(off().await);
    }
    let mut addresses: Vec<String> = machines.iter().map(|off| off.0.clone()).collect();
    addresses.push(served().await);
    // Dialled one after the other, they would take all the time there is.
    let client = Client::new(addresses, Duration::from_secs(6));
    assert_eq!(client.masters().await.unwrap().len(), 3);
}

#[tokio::test]
async fn nobody_takes_longer_than_there_is_time() {
    // Connections are taken by the system, and nobody answers on them.
    let frozen = [
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
    ];
    let addresses = frozen.iter().map(|f| f.local_addr().unwrap().to_string());
    let client = Client::new(addresses.collect(), Duration::from_millis(300));
    // With 6 s for each it would be 18 s.
    let failed = tokio::time::timeout(Duration::from_secs(10), client.masters());
    let error = failed.await.unwrap().unwrap_err();
    assert!(
        matches!(error, Error::Unreachable { alive: true, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn a_master_is_removed_though_the_answer_went_with_it() {
    let client = Client::new(vec![served().await], Duration::from_secs(10));
    let removed = client.remove_master(2).await.unwrap();
    assert_eq!(removed, "master 2 is removed");
    let unknown = client.remove_master(2).await.unwrap_err();
    assert!(unknown.is_refusal(ErrorKind::NotFound), "{unknown}");
}

#[tokio::test]
async fn old_masters_get_no_job_that_they_would_cut_short() {
    let client = Client::new(vec![served().await], Duration::from_secs(10));
    let with_setup = JobSpec {
        setup: Some(Arc::default()),
        ..JobSpec::default()
    };
    for (spec, is_kept_back) in [(with_setup, true), (JobSpec::default(), false)] {
        let told = client.submit_new(&spec).await.unwrap_err().to_string();
        assert_eq!(told.contains("too old"), is_kept_back, "{told}");
    }
}

#[tokio::test]
async fn a_job_goes_again_without_its_version_only_to_a_cluster_that_has_it() {
    let mut spec = JobSpec {
        booking: Some(Arc::default()),
        ..JobSpec::default()
    };
    // A value to fill in must not lower the version that the job needs.
    spec.env.insert("RUN".into(), "${BERTH_JOB_ID}".into());
    for (version, first, expected) in [
        (RELEASE_0_3, "QUEUE_REFUSES", "QUEUE_REFUSES"),
        (RELEASE_0_3, "MALFORMED_REQUEST", "SECOND_CALL"),
        (RELEASE_0_3, "CLUSTER_NOT_UPGRADED", "SECOND_CALL"),
        (RELEASE_0_3 - 1, "MALFORMED_REQUEST", "too old"),
    ] {
        let jobs = Refusing(Arc::new(Mutex::new(vec!["SECOND_CALL", first])));
        let address = served_with(version, Some(jobs)).await;
        let client = Client::new(vec![address], Duration::from_secs(10));
        let told = client.submit_new(&spec).await.unwrap_err().to_string();
        assert!(told.contains(expected), "{version}, {first}: {told}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn threads_share_a_client_whose_first_master_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let gone = format!("unix:{}/gone.sock", dir.path().display());
    let addresses = vec![gone, served().await];
    let client = Arc::new(Client::new(addresses, Duration::from_secs(30)));
    let call = |_| {
        let client = client.clone();
        tokio::spawn(async move {
            // No jobs are served, so these end at once; a server could not spawn them if they were bound to a thread.
            assert!(crate::lookup::find(&client, "train").await.is_err());
            let (id, mut sink) = (berth_types::JobId(1), Discard);
            assert!(
                crate::follow::to_the_end(&client, id, Some(&mut sink), crate::follow::Whose::All)
                    .await
                    .is_err()
            );
            let (step, _handle) =
                crate::attach::StepConnection::new(v1::AttachTo::default(), v1::StepOf::default());
            assert!(step.run(&client, |_, _| {}).await.is_err());
            client.masters().await.unwrap().len()
        })
    };
    for task in Vec::from_iter((0..8).map(call)) {
        assert_eq!(task.await.unwrap(), 3);
    }
}

struct Discard;

impl crate::logs::Sink for Discard {
    fn write(&mut self, _: bool, _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_client_without_masters_says_so() {
    let client = Client::new(Vec::new(), Duration::from_secs(1));
    assert!(matches!(client.status().await, Err(Error::Invalid { .. })));
}
