//! FGD's published packing experiment.

use berth_sim::reproduce::openb::{Cell, LOADS, POLICIES, Packing, Published, cells};

use super::traces;

#[test]
fn orders_are_drawn_as_they_were_recorded() {
    let traces = traces();
    let recorded = Packing::read(&traces, "default", 42).expect("it is there");
    let drawn = Packing::draw(&traces, "default", 42).expect("the list is there");
    assert!(recorded.trace.jobs == drawn.trace.jobs);
    assert!(recorded.cluster.nodes == drawn.cluster.nodes);
}

mod published {
    use super::*;

    /// Run by run, and at every load.
    #[test]
    fn the_published_figures_of_the_default_list_come_out() {
        let traces = traces();
        let published = Published::read(&traces).expect("the published figures are there");
        let packing = Packing::read(&traces, "default", 43).expect("it is there");
        for (policy, called, _) in POLICIES {
            let ran = packing.run(policy, 0).expect("it runs");
            let cells = cells(&published, "default", policy, &[(43, ran.clone())]);
            assert_eq!(cells.len(), LOADS.len());
            if policy == "random" {
                // One draw; the figures are compared by the mean of several.
                let off = |cell: &Cell| (cell.measured - cell.published).abs();
                assert!(cells.iter().all(|cell| off(cell) < 1.5), "{cells:?}");
                continue;
            }
            // The published figures have two digits; two policies leave some of the last ones to chance.
            let band = if ["fgd", "dot-product"].contains(&policy) {
                0.2
            } else {
                0.011
            };
            for (load, share) in ran {
                let Some(there) = published.at("default", called, 43, load) else {
                    continue;
                };
                assert!(
                    (share - there).abs() < band,
                    "{policy} at {load} %: {share}, published {there}"
                );
            }
        }
    }
}
