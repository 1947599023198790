//! Tests of three masters over gRPC: any of them serves calls, and no job is lost with the leader.

use std::collections::BTreeMap;

use berth_proto::v1;
use berth_proto::v1::master_message::Kind;
use berth_scheduler::MasterConfig;

use crate::support::agent::{FakeAgent, node};
use crate::support::{
    DEADLINE, RunningMaster, cancel_job, configs, expect_error, free_ports, job, ok, output, spec,
    submit, until, with_deadline,
};

struct ThreeMasters {
    dir: tempfile::TempDir,
    configs: Vec<MasterConfig>,
    masters: BTreeMap<u64, RunningMaster>,
}

impl ThreeMasters {
    async fn start() -> ThreeMasters {
        let dir = tempfile::tempdir().unwrap();
        let configs = configs(dir.path(), &free_ports(3));
        let mut masters = BTreeMap::new();
        for config in &configs {
            masters.insert(config.id.0, RunningMaster::start(config).await);
        }
        ThreeMasters {
            dir,
            configs,
            masters,
        }
    }

    /// The leader as `via` sees it.
    async fn leader(&self, via: u64) -> u64 {
        let members = ok(self.masters[&via].cluster().members(v1::MembersRequest {})).await;
        let leader = members.masters.iter().find(|master| master.leader);
        leader.expect("the cluster has a leader").id
    }

    async fn leader_and_follower(&self) -> (&RunningMaster, &RunningMaster) {
        let leader = self.leader(1).await;
        let follower = (1..=3).find(|id| *id != leader).unwrap();
        (&self.masters[&leader], &self.masters[&follower])
    }

    async fn stop_all(self) {
        for master in self.masters.into_values() {
            master.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_redirects_agent_to_leader() {
    with_deadline(async {
        let cluster = ThreeMasters::start().await;
        let (leader, follower) = cluster.leader_and_follower().await;
        let mut agent = FakeAgent::connect(follower.channel(), &node("n1", 1)).await;
        let redirect = loop {
            if let Some(Kind::Redirect(redirect)) = agent.receive().await.unwrap() {
                break redirect;
            }
        };
        assert_eq!(redirect.leader_address, leader.address);
        let next = agent.receive().await.unwrap();
        assert!(next.is_none(), "the stream continues after the redirect");
        drop(agent);
        cluster.stop_all().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_calls_and_streams() {
    with_deadline(async {
        let cluster = ThreeMasters::start().await;
        let (leader, follower) = cluster.leader_and_follower().await;
        let mut jobs = follower.jobs();
        let replay = v1::WatchRequest {
            from_seq: 1,
            job: None,
            require_leader: false,
        };
        let mut events = ok(jobs.watch(replay)).await;
        let mut agent = FakeAgent::connect(leader.channel(), &node("n1", 1)).await;
        agent.output = b"from afar".to_vec();
        let agent = tokio::spawn(agent.run());

        // A submission, its events and its output.
        let id = submit(&mut jobs, 1, &spec("a", 1000)).await;
        loop {
            let event = events.message().await.unwrap().unwrap();
            if event.job == Some(id) && event.kind == "job.finished" {
                break;
            }
        }
        assert_eq!(output(&mut jobs, id).await, b"from afar");

        // A backup.
        let mut backup = ok(follower.cluster().snapshot(v1::SnapshotRequest {})).await;
        let chunk = backup.message().await.unwrap();
        assert!(!chunk.unwrap().data.is_empty());

        // An error.
        let refused = expect_error(jobs.get(v1::GetJobRequest { job: 77 })).await;
        assert_eq!(refused.reason, "JOB_NOT_FOUND");
        agent.abort();
        drop((events, backup, jobs));
        cluster.stop_all().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_jobs_survive_loss_of_leader() {
    with_deadline(async {
        let mut cluster = ThreeMasters::start().await;
        let leader = cluster.leader(1).await;
        let mut accepted = Vec::new();
        // Submit through each master in turn.
        for n in 0..20 {
            let mut jobs = cluster.masters[&(n % 3 + 1)].jobs();
            accepted.push(submit(&mut jobs, n, &spec("a", 1000)).await);
        }
        cluster.masters.remove(&leader).unwrap().stop().await;

        let survivor = *cluster.masters.keys().next().unwrap();
        let mut jobs = cluster.masters[&survivor].jobs();
        let missed = submit(&mut jobs, 99, &spec("b", 1000)).await;
        accepted.push(missed);
        assert_ne!(cluster.leader(survivor).await, leader);
        // `job` panics if the job is unknown.
        for id in &accepted {
            job(&mut jobs, *id).await;
        }

        // The old leader restarts, and serves the job that it missed.
        let config = cluster.configs.iter().find(|c| c.id.0 == leader);
        let restarted = RunningMaster::start(config.unwrap()).await;
        assert_eq!(job(&mut restarted.jobs(), missed).await.spec.name, "b");
        cluster.masters.insert(leader, restarted);
        drop(jobs);
        cluster.stop_all().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_master_joins_catches_up_and_votes() {
    with_deadline(async {
        let mut cluster = ThreeMasters::start().await;
        let id = submit(&mut cluster.masters[&1].jobs(), 1, &spec("a", 1000)).await;

        // Take the configuration of master 4 from a cluster of five, and point it at the existing three.
        let mut config = configs(cluster.dir.path(), &free_ports(5)).remove(3);
        config.join = true;
        config.masters = cluster.configs[0].masters.clone();
        let joined = RunningMaster::start(&config).await;
        let add = v1::AddMasterRequest {
            id: 4,
            address: joined.address.clone(),
            replaces: None,
        };
        ok(cluster.masters[&1].cluster().add_master(add)).await;
        let is_new_voter = |master: &v1::Master| master.id == 4 && master.voter;
        let votes = async || match joined.cluster().members(v1::MembersRequest {}).await {
            Ok(members) if members.get_ref().masters.iter().any(is_new_voter) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until("master 4 votes", DEADLINE, votes).await.unwrap();
        job(&mut joined.jobs(), id).await;
        cluster.masters.insert(4, joined);
        cluster.stop_all().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_page_through_follower_matches_leader() {
    with_deadline(async {
        let cluster = ThreeMasters::start().await;
        let (leader, follower) = cluster.leader_and_follower().await;
        // Held jobs do not change between listings. 250 paths of 400 bytes exceed the 64 KiB from which a follower
        // decodes an answer on a reader thread.
        let mut held = spec("held", 0);
        held.starts.held = true;
        held.work_dir = "/work".repeat(80);
        let held = &held;
        let jobs = &follower.jobs();
        let submissions = (0..250).map(|n| async move { submit(&mut jobs.clone(), n, held).await });
        futures_util::future::join_all(submissions).await;

        // Whether to ask for briefs, and the expected numbers of jobs and briefs.
        for (briefs, counts) in [(false, (250, 0)), (true, (0, 250))] {
            let request = v1::ListJobsRequest {
                page_size: 1_000,
                briefs,
                ..Default::default()
            };
            let page = ok(follower.jobs().list(request.clone())).await;
            assert_eq!((page.jobs.len(), page.briefs.len()), counts);
            assert_eq!(page, ok(leader.jobs().list(request)).await);
        }
        cluster.stop_all().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_list_each_job_once_through_ends_arrivals_and_a_leader_change() {
    let mut cluster = ThreeMasters::start().await;
    cluster.masters[&1].wait_until_upgraded().await;
    let leader = cluster.leader(1).await;
    let mut jobs = cluster.masters[&(leader % 3 + 1)].jobs();
    for id in 1..=12 {
        assert_eq!(submit(&mut jobs, id, &spec("a", 1000)).await, id);
    }
    for id in [6, 3] {
        cancel_job(&mut jobs, id).await;
    }

    let mut request = v1::ListJobsRequest {
        finished: true,
        page_size: 3,
        ..Default::default()
    };
    let mut listed = Vec::new();
    // Both listed jobs and those that are still to come end after a page.
    let mut endings = [vec![11, 1, 8, 9], vec![2, 12, 5, 4]].into_iter();
    for key in 100..120 {
        let page = ok(jobs.list(request.clone())).await;
        listed.extend(page.jobs.iter().map(|job| job.id));
        request.page_token = page.next_page_token;
        if request.page_token.is_none() {
            break;
        }
        for id in endings.next().unwrap_or_default() {
            cancel_job(&mut jobs, id).await;
        }
        if let Some(master) = cluster.masters.remove(&leader) {
            master.stop().await;
        }
        let late = submit(&mut jobs, key, &spec("late", 1000)).await;
        cancel_job(&mut jobs, late).await;
    }
    assert_eq!(listed, [12, 11, 10, 9, 8, 7, 5, 4, 2, 1, 3, 6]);
    drop(jobs);
    cluster.stop_all().await;
}
