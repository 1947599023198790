//! Tests of the resources that changes return, of watching, and of pages of nodes.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use berth_proto::v1;
use berth_proto::v1::messages_client::MessagesClient;
use berth_proto::v1::policies_client::PoliciesClient;
use berth_proto::v1::queues_client::QueuesClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::services_client::ServicesClient;
use prost::Message;

use crate::support::agent::{FakeAgent, node};
use crate::support::{
    DEADLINE, RunningMaster, cancel_job, configs, expect_error, free_ports, job_file, ok,
    one_master, spec, submit, until,
};

fn unpack<M: Message + Default>(done: v1::Done, name: &str) -> M {
    let resource = done.resource.unwrap();
    assert_eq!(
        resource.type_url,
        format!("type.googleapis.com/berth.v1.{name}")
    );
    M::decode(&resource.value[..]).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancel_returns_the_job_unless_declined() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let job = submit(&mut jobs, 1, &spec("a", 1000)).await;
    let cancelled = cancel_job(&mut jobs, job).await.job.unwrap();
    assert_eq!(cancelled.state(), v1::JobState::Cancelled);
    assert_eq!(cancelled, ok(jobs.get(v1::GetJobRequest { job })).await);

    let user = "ada".to_owned();
    let mut request = tonic::Request::new(v1::CancelJobRequest { job, user });
    request
        .metadata_mut()
        .insert("prefer", "return=minimal".parse().unwrap());
    let done = ok(jobs.cancel(request)).await;
    assert!(done.job.is_none() && !done.text.is_empty(), "{done:?}");
    drop(jobs);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_return_queue_reservation_and_key_without_hash() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let queue = v1::SetQueueRequest {
        name: "lab".into(),
        weight: Some(7),
        ..Default::default()
    };
    let done = ok(QueuesClient::new(master.channel()).set(queue)).await;
    assert_eq!(unpack::<v1::Queue>(done, "Queue").weight, 7);

    let from_ms = berth_tls::now_ms() + 3_600_000;
    let reservation = v1::Reservation {
        name: "repair".into(),
        from_ms,
        until_ms: from_ms + 3_600_000,
        users: vec!["ada".into()],
        ..Default::default()
    };
    let done = ok(QueuesClient::new(master.channel()).set_reservation(reservation.clone())).await;
    assert_eq!(unpack::<v1::Reservation>(done, "Reservation"), reservation);

    let key = v1::AccessKey {
        user: "ada".into(),
        name: "laptop".into(),
        sha256: "ab".repeat(32),
        ..Default::default()
    };
    let done = ok(ServicesClient::new(master.channel()).change_key(key)).await;
    let key: v1::AccessKey = unpack(done, "AccessKey");
    assert!(key.created_ms > 0 && key.sha256.is_empty(), "{key:?}");
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_paged_and_returned_by_a_drain() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut agents = Vec::new();
    for name in ["c", "a", "b"] {
        let agent = FakeAgent::connect(master.channel(), &node(name, 1)).await;
        agents.push(tokio::spawn(agent.run()));
    }
    let list = async |page_size: u32, page_token: Option<u64>| {
        ok(master.nodes().list(v1::ListNodesRequest {
            page_size,
            page_token,
        }))
        .await
    };
    let joined = async || match list(0, None).await.nodes.len() {
        3 => Ok(()),
        count => Err(count.to_string()),
    };
    until("three nodes are listed", DEADLINE, joined)
        .await
        .unwrap();
    let first = list(2, None).await;
    let second = list(2, first.next_page_token).await;
    assert_eq!((first.nodes.len(), second.nodes.len()), (2, 1));
    assert!(first.nodes.iter().all(|node| node.id < second.nodes[0].id));
    assert_eq!(second.next_page_token, None);

    let drain = v1::DrainRequest {
        name: "a".into(),
        reason: "new kernel".into(),
        evict: false,
    };
    let done = ok(master.nodes().drain(drain)).await;
    assert_eq!(done.node.unwrap().state(), v1::NodeState::Draining);
    for agent in agents {
        agent.abort();
    }
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_refuses_only_an_id_that_was_never_issued() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let finished = submit(&mut jobs, 1, &spec("a", 1000)).await;
    cancel_job(&mut jobs, finished).await;
    let file = job_file(2, "command = 'true'\narray = '1-50000'");
    let array = ok(jobs.submit_file(file)).await.jobs[0];
    let uncreated = array + 50_000;
    let watch = |job| v1::WatchRequest {
        from_seq: 0,
        job: Some(job),
        require_leader: false,
    };
    for job in [finished, array, uncreated] {
        drop(ok(jobs.watch(watch(job))).await);
    }
    let error = expect_error(jobs.watch(watch(uncreated + 1))).await;
    assert_eq!(error.kind, berth_types::ErrorKind::NotFound);
    drop(jobs);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_return_configuration_and_rollout() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let apply = v1::ApplyConfigRequest {
        config: Some(v1::SiteConfig::default()),
        ..Default::default()
    };
    let done = ok(QueuesClient::new(master.channel()).apply_config(apply)).await;
    let stored = ok(QueuesClient::new(master.channel()).get_config(v1::GetConfigRequest {})).await;
    assert_eq!(
        unpack::<v1::GetConfigResponse>(done, "GetConfigResponse"),
        stored
    );

    let mode = Some(v1::policy_mode::Mode::Shadow(v1::policy_mode::Shadow {}));
    let change = v1::ChangePolicyRequest {
        change: Some(v1::change_policy_request::Change::Mode(v1::PolicyMode {
            mode,
        })),
        reason: "a trial".into(),
        user: "ada".into(),
    };
    let done = ok(PoliciesClient::new(master.channel()).change(change)).await;
    let rollout: v1::PolicyRollout = unpack(done, "PolicyRollout");
    assert_eq!(rollout.reason, "a trial");
    assert_eq!(rollout.artifacts[0].version, berth_types::SHIPPED_ARTIFACT);
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_return_secret_and_subscription_without_signing_key() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("keys");
    std::fs::write(&keys, "A".repeat(43) + "=").unwrap();
    std::fs::set_permissions(&keys, Permissions::from_mode(0o600)).unwrap();
    let mut config = configs(dir.path(), &free_ports(1)).remove(0);
    config.users.secret_keys = Some(keys);
    let master = RunningMaster::start(&config).await;
    master.wait_until_upgraded().await;

    let secret = v1::SetSecretRequest {
        user: "ada".into(),
        name: "TOKEN".into(),
        value: "dummy".into(),
    };
    let done = ok(SecretsClient::new(master.channel()).set(secret)).await;
    assert_eq!(done.text, "secret TOKEN of ada is set");
    let info: v1::SecretInfo = unpack(done, "SecretInfo");
    assert!(info.name == "TOKEN" && info.set_ms > 0, "{info:?}");

    let unsubscribe = v1::SubscribeRequest {
        user: "ada".into(),
        notify: None,
    };
    let done = ok(MessagesClient::new(master.channel()).subscribe(unsubscribe)).await;
    let subscription: v1::Subscription = unpack(done, "Subscription");
    assert_eq!(subscription, v1::Subscription::default());
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_fails_on_a_master_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), &free_ports(3)).remove(0);
    let master = RunningMaster::start(&config).await;
    let request = v1::WatchRequest {
        require_leader: true,
        ..Default::default()
    };
    let mut events = ok(master.jobs().watch(request)).await;
    assert_eq!(expect_error(events.message()).await.reason, "NO_LEADER");
    drop(events);
    master.stop().await;
}
