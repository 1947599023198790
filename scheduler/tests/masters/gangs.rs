//! Tests of launching thousands of tasks over gRPC.

use berth_types::FinalOutcome;

use crate::support::agent::{FakeAgent, node};
use crate::support::{one_master, spec, submit, wait_until_finished, with_deadline};

/// With 20 KiB of environment each, the launches of this many workers exceed the message limit of 64 MiB.
const WORKERS: u32 = 3_500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_gang_with_large_environment_does_not_disconnect_its_agent() {
    // Without launch groups, as for an older agent, every task carries its own copy of the environment.
    for supports_launch_groups in [false, true] {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        let node = node("n1", 2);
        let agent = FakeAgent::connect_as(master.channel(), &node, supports_launch_groups).await;
        let agent = tokio::spawn(agent.run());
        let mut large = spec("large", 0);
        large.env.insert("LARGE".into(), "x".repeat(20 << 10));
        large.groups[0].min_workers = WORKERS;
        large.groups[0].max_workers = WORKERS;
        let large_id = submit(&mut jobs, 1, &large).await;
        let other_id = submit(&mut jobs, 2, &spec("other", 1_000)).await;

        for id in [other_id, large_id] {
            let view = with_deadline(wait_until_finished(&mut jobs, id)).await;
            assert_eq!(
                view.outcome,
                Some(FinalOutcome::Completed),
                "supports_launch_groups: {supports_launch_groups}"
            );
            assert_eq!(view.past.len(), 1, "job {id} was restarted");
        }
        assert!(!agent.is_finished(), "the agent was disconnected");
        agent.abort();
        drop(jobs);
        master.stop().await;
    }
}
