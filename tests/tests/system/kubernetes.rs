//! The Kubernetes bridge on a real control plane. The tests are in `tests/kubernetes`, and `make kubernetes` adds those
//! with a real kubelet.

use crate::script::{assert_passes, command};

macro_rules! unittests {
    ($($test:ident: $names:literal,)*) => {$(
        #[test]
        fn $test() {
            let run = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes/run");
            assert_passes(command(run, "kubernetes").args($names.split(' ')));
        }
    )*};
}

unittests! {
    chart: "test_chart.Validation",
    expired_watch: "test_failures.ExpiredWatch",
    gangs: "test_gangs",
    placement: "test_placement",
    sharing: "test_sharing",
    volumes: "test_volumes",
    workloads: "test_workloads",
}
