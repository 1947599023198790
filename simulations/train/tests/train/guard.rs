//! Runs the shipped weights live under the guard, as a master does.

mod long {
    use berth_policy::PolicyGuard;
    use berth_rl::workloads::{FIRST_TEST, generated};
    use berth_types::{PolicyChange, PolicyMode};
    use berth_world::workload_sim::{ignore_progress, run};

    const WORKLOADS: u64 = 5;

    #[test]
    fn guard_never_demotes_the_shipped_agent() {
        let mut demotions = Vec::new();
        for number in FIRST_TEST..FIRST_TEST + WORKLOADS {
            let mut setting = generated(number);
            setting.rollout = vec![PolicyChange::Mode(PolicyMode::Live)];
            let rule = berth_baselines::by_name("learned:weights=no").unwrap();
            let mut guard = PolicyGuard::without_deadline(rule);
            let outcome = run(&setting, &mut guard, &mut ignore_progress).unwrap();
            assert!(outcome.learned.decisions > 0);
            demotions.extend(outcome.demotion);
        }
        assert!(demotions.is_empty(), "{demotions:?}");
    }
}
