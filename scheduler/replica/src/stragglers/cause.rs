//! What takes so long.

use std::fmt;

use berth_types::HostLoad;

use super::Need;

/// Why a rank, or a whole job, is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Its processor: low clocks, throttling, others that compute there.
    Compute,
    /// Its input comes late.
    Input,
    /// Its way to the other ranks.
    Network,
    /// Its host gives it less: CPU time stolen by the hypervisor, others that compute there, memory pressure, swap.
    Host,
    /// It has more to work on than the others.
    Data,
}

impl Cause {
    /// Every cause.
    pub const ALL: [Cause; 5] = [
        Cause::Compute,
        Cause::Input,
        Cause::Network,
        Cause::Host,
        Cause::Data,
    ];

    /// True if it is of the node that the rank runs on.
    pub fn is_of_node(self) -> bool {
        self != Cause::Data
    }

    /// One word, for scripts. Stable.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Compute => "compute",
            Cause::Input => "input",
            Cause::Network => "network",
            Cause::Host => "host",
            Cause::Data => "data",
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A host that takes this much more from its tasks than the others' hosts is to blame, in thousandths of the time.
const HOST: f64 = 80.0;

/// What a host takes from its tasks. Waiting for a CPU counts half: a host's own tasks wait for each other, too.
pub(super) fn taken(host: &HostLoad) -> u16 {
    host.steal.max(host.memory).max(host.cpu / 2)
}

/// Why `slow` needs more than `usual`, when its host takes `host` thousandths more than the others' hosts do.
pub(super) fn attribute(slow: &Need, usual: &Need, host: f64) -> Cause {
    let more = |slow: f64, usual: f64| slow - usual;
    let compute = more(slow.compute, usual.compute);
    let input = more(slow.input, usual.input);
    let network = more(slow.network, usual.network);
    if network >= compute && network >= input {
        return Cause::Network;
    }
    if host >= HOST {
        return Cause::Host;
    }
    if input >= compute {
        return Cause::Input;
    }
    // What its share of the samples explains is no fault of the processor.
    let explained = match usual.samples > 0.0 {
        true => usual.compute * more(slow.samples / usual.samples, 1.0),
        false => 0.0,
    };
    if explained >= compute / 2.0 {
        Cause::Data
    } else {
        Cause::Compute
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, HOST, Need, attribute};

    #[test]
    fn the_part_that_grew_most_tells_unless_the_host_or_the_samples_explain_it() {
        let usual = Need {
            compute: 80.0,
            input: 5.0,
            network: 10.0,
            samples: 32.0,
        };
        let with = |change: fn(&mut Need)| {
            let mut slow = usual;
            change(&mut slow);
            slow
        };
        let rows = [
            (with(|n| n.compute = 120.0), 0.0, Cause::Compute),
            (with(|n| n.compute = 120.0), HOST, Cause::Host),
            (with(|n| n.input = 50.0), 0.0, Cause::Input),
            (with(|n| n.network = 70.0), HOST, Cause::Network),
            (
                with(|n| (n.compute, n.samples) = (120.0, 48.0)),
                0.0,
                Cause::Data,
            ),
            (
                with(|n| (n.compute, n.samples) = (120.0, 34.0)),
                0.0,
                Cause::Compute,
            ),
        ];
        for (slow, host, cause) in rows {
            assert_eq!(attribute(&slow, &usual, host), cause, "{slow:?} {host}");
        }
    }
}
