//! Tests of the core's part in protecting the disk.

use berth_agent_core::{AgentEffect, AgentInput, DiskEffect, DiskInput, StopSignal};
use berth_agent_protocol::{FileOwnerAnswer, FileOwnerQuery, TaskEvent};
use berth_types::JobId;

use crate::harness::{TestAgent, events, exit, key, reported_exit};

#[test]
fn query_reaches_only_a_leader_that_knows_it() {
    let query = FileOwnerQuery {
        id: 3,
        jobs: vec![JobId(1)],
    };
    let ask = |agent: &mut TestAgent| agent.step(AgentInput::Disk(DiskInput::Query(query.clone())));
    let mut agent = TestAgent::connected();
    agent.send(|directive| directive.knows_file_owners = true);
    assert!(events(&ask(&mut agent)).eq([&TaskEvent::FileOwners(query.clone())]));

    agent.reconnect();
    assert_eq!(ask(&mut agent), []);
    agent.send(|_| {});
    let empty = FileOwnerAnswer {
        id: 3,
        ..FileOwnerAnswer::default()
    };
    assert_eq!(
        ask(&mut agent),
        [AgentEffect::Disk(DiskEffect::Answer(empty))]
    );
}

#[test]
fn disk_filler_is_killed_without_sigterm_and_its_exit_says_why() {
    let mut agent = TestAgent::connected();
    let filler = key(1, 1, 0);
    agent.run(filler);
    agent.run(key(2, 1, 0));
    let stop = DiskInput::StopJob {
        job: filler.job,
        evidence: "it wrote much".into(),
    };
    let kill = AgentEffect::Signal {
        key: filler,
        signal: StopSignal::Kill,
        by_node: false,
    };
    assert_eq!(agent.step(AgentInput::Disk(stop)), [kill]);
    let (_, exit) = reported_exit(&agent.step(exit(filler, 137)));
    assert!(exit.flags().filled_disk && !exit.node_fault, "{exit:?}");
}
