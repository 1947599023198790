//! A node of eve's beside a job of ada's.

use berth_types::{CheckpointCopyStore, NodeSpec};

use super::*;
use crate::cluster::checkpoint_verified;

fn node_of_eve(name: &str) -> NodeSpec {
    let mut spec = node(name);
    spec.admission.capabilities.object_store = true;
    spec.admission.users = vec!["eve".into()];
    spec.admission.owners = vec!["eve".into()];
    spec
}

#[test]
fn personal_node_neither_writes_nor_holds_checkpoints_of_others() {
    let mut fixture = StoreFixture::start(spec(1));
    fixture.write(10);
    let desk = NodeId(7);
    fixture
        .cluster
        .connect_as(800, node_of_eve("desk"), FIRST_BOOT, Vec::new());
    fixture.sessions.insert(desk, 800);
    fixture.advance(1);

    fixture.send_from(desk, checkpoint_verified(JOB, 20));
    let store = CheckpointCopyStore {
        address: "desk:1".into(),
        copies: vec![key(10)],
    };
    fixture.send_from(desk, TaskEvent::CopyStore(store));
    fixture.advance(2);
    assert_eq!(steps(&fixture.cluster.job(JOB).checkpoints), [10]);
    assert_eq!(fixture.cluster.state().present_copies(key(10)).count(), 0);
    assert_eq!(
        fixture.take(desk, |directive| &mut directive.drop_copies),
        [key(10)]
    );
    assert!(
        fixture
            .take(desk, |directive| &mut directive.copy)
            .is_empty()
    );
}

#[test]
fn personal_node_does_not_take_over_a_shared_one() {
    let mut fixture = StoreFixture::start(spec(1));
    fixture
        .cluster
        .connect_as(800, node_of_eve("n1"), FIRST_BOOT, Vec::new());
    fixture.advance(1);
    assert!(fixture.cluster.closed[&800].contains("berth node remove n1"));
}
