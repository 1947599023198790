//! Tests of the orders and reports about builds.

use berth_agent_core::{AgentEffect, AgentInput, BuildEffect, BuildInput};
use berth_agent_protocol::{BuildOrder, BuildReport, TaskEvent};
use berth_types::EnvironmentId;
use berth_types::builds::BuildResult;

use crate::harness::{TestAgent, events};

const ID: EnvironmentId = EnvironmentId(0);

fn report(effects: &[AgentEffect]) -> Option<&BuildReport> {
    events(effects).find_map(|event| match event {
        TaskEvent::Builds(report) => Some(&**report),
        _ => None,
    })
}

fn order(agent: &mut TestAgent) -> Vec<AgentEffect> {
    agent.send(|directive| {
        directive.knows_builds = true;
        directive.builds.push(BuildOrder::default());
    })
}

#[test]
fn build_outlasts_its_leader_until_it_is_cancelled() {
    let start = AgentEffect::Build(BuildEffect::Start(Box::default()));
    let mut agent = TestAgent::connected();
    assert!(order(&mut agent).contains(&start));
    agent.reconnect();
    let effects = order(&mut agent);
    assert!(!effects.contains(&start));
    assert_eq!(report(&effects).unwrap().running, [ID]);

    let effects = agent.send(|directive| directive.cancel_builds.push(ID));
    assert!(effects.contains(&AgentEffect::Build(BuildEffect::Cancel(ID))));
    let ended = AgentInput::Build(BuildInput::Ended(BuildResult::default()));
    assert_eq!(report(&agent.step(ended)), None);
}

#[test]
fn old_leader_gets_no_report_of_builds() {
    let mut agent = TestAgent::connected();
    assert_eq!(
        report(&agent.step(AgentInput::Build(BuildInput::Cached(vec![ID])))),
        None
    );
    assert_eq!(report(&order(&mut agent)).unwrap().cached, [ID]);
}
