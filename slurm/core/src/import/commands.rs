//! An import as `berth queue set` commands. Scripts read them, so the flags of 0.3.0 come first and keep their form.

use berth_job::site::{Entry, flag_text};
use berth_types::units::exact_duration;
use berth_types::{DEFAULT_QUEUE, QueueConfig, QueueState, hostlist};

use super::Imported;

impl Imported {
    /// One line for each queue, with all of its restrictions, so that any part of them can be run.
    /// `None` if there are teams or QOS, without which the queues would be too open.
    pub fn commands(&self) -> Option<Vec<String>> {
        let mut queues = Vec::from_iter(&self.config.queues);
        queues.sort_by_key(|(name, _)| *name != DEFAULT_QUEUE);
        let lines = queues.into_iter().map(|(name, queue)| {
            let mut words = Vec::from(["berth", "queue", "set", name].map(str::to_owned));
            for (key, value) in self.flags(name, queue) {
                words.extend([format!("--{}", key.replace('_', "-")), value]);
            }
            shlex::try_join(words.iter().map(String::as_str)).ok()
        });
        (self.config.teams.is_empty() && self.config.qos.is_empty()).then(|| lines.collect())?
    }

    fn flags(&self, name: &str, queue: &QueueConfig) -> Vec<(&'static str, String)> {
        let terms = &queue.terms;
        // To Slurm `*` is a name, and to a flag it means all.
        let mut names = [&terms.nodes, &terms.groups, &terms.accounts, &terms.qos]
            .into_iter()
            .flatten();
        let state = if names.any(|name| name == "*") {
            QueueState::Closed
        } else {
            terms.state
        };
        let (default, state) = (
            ("default", terms.is_default.to_string()),
            ("state", state.name().to_owned()),
        );
        if name == DEFAULT_QUEUE {
            return vec![default, state];
        }
        let or_all = |list: String| {
            if list.is_empty() {
                "*".to_owned()
            } else {
                list
            }
        };
        let time = |ms| match ms {
            0 => "none".to_owned(),
            _ => exact_duration(ms).replace(' ', ""),
        };
        let labels = terms
            .node_labels
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let mut flags = vec![
            (
                "nodes",
                or_all(hostlist::fold(terms.nodes.iter().map(String::as_str))),
            ),
            ("node_labels", or_all(Vec::from_iter(labels).join(","))),
            default,
            ("time_limit", time(terms.time_limit_ms)),
            ("default_time", time(terms.default_time_ms)),
            ("mem_per_cpu", format!("{}M", terms.mem_per_cpu_bytes >> 20)),
            ("accounts", or_all(terms.accounts.join(","))),
            ("qos", or_all(terms.qos.join(","))),
            state,
        ];
        flags.extend(
            self.fair_share
                .map(|is_on| ("fair_share", is_on.to_string())),
        );
        for (key, value) in queue.settings() {
            if flags.iter().all(|(known, _)| *known != key) {
                flags.push((key, flag_text(&value)));
            }
        }
        flags
    }
}
