//! The cost of stopping a trace's jobs: restart time, and work lost since the last checkpoint.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use berth_world::workload_sim::{FamilyOverheads, JobOverhead};
use clap::Args;

/// What recorded jobs pay for being stopped. Jobs of the format sia have measured costs of their own, and services start
/// as their trace says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Args)]
pub struct StopCosts {
    /// Time that a job of the trace loses at each restart; `0s` for none.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    pub restart_cost: Duration,
    /// Checkpoint interval of the trace's jobs. A failure loses the work since the last checkpoint; a preempted job is asked to save
    /// first. `continuous` loses no work, and `never` loses all of it.
    #[arg(long, value_name = "DURATION", default_value = "30m")]
    pub checkpoint_every: CheckpointInterval,
}

/// Work between two checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointInterval {
    /// No work is ever lost.
    Continuous,
    /// A positive number of milliseconds.
    Ms(u64),
    Never,
}

impl FromStr for CheckpointInterval {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "continuous" => return Ok(Self::Continuous),
            "never" => return Ok(Self::Never),
            _ => {}
        }
        let every = humantime::parse_duration(text)
            .map_err(|error| format!("{error}; hint: such as 30m, `continuous` or `never`"))?;
        Ok(match milliseconds(every) {
            0 => Self::Continuous,
            ms => Self::Ms(ms),
        })
    }
}

/// Matches the command-line defaults.
impl Default for StopCosts {
    fn default() -> Self {
        Self {
            restart_cost: Duration::from_secs(30),
            checkpoint_every: CheckpointInterval::Ms(30 * 60_000),
        }
    }
}

impl StopCosts {
    /// Converts the costs for the workload simulator.
    pub fn overheads(&self) -> FamilyOverheads {
        let overhead = JobOverhead {
            // A recorded duration already includes the first start.
            first_start_ms: 0,
            restart_ms: milliseconds(self.restart_cost),
            checkpoint_every_ms: match self.checkpoint_every {
                CheckpointInterval::Continuous => 0,
                CheckpointInterval::Ms(ms) => ms,
                CheckpointInterval::Never => u64::MAX,
            },
            // A recorded duration already includes checkpointing.
            save_ms: 0,
            // Masters request a checkpoint before they evict.
            eviction_loses_work: self.checkpoint_every == CheckpointInterval::Never,
        };
        FamilyOverheads {
            default: overhead,
            ..FamilyOverheads::default()
        }
    }
}

impl fmt::Display for StopCosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let restart = humantime::format_duration(self.restart_cost);
        write!(f, "a stopped job needs {restart} to restart, and ")?;
        match self.checkpoint_every {
            CheckpointInterval::Continuous => write!(f, "loses no work"),
            CheckpointInterval::Ms(ms) => write!(
                f,
                "a node failure loses the work since the last checkpoint, saved every {}",
                humantime::format_duration(Duration::from_millis(ms))
            ),
            CheckpointInterval::Never => write!(f, "loses all its work"),
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn default_matches_command_line_defaults() {
        let command = StopCosts::augment_args(clap::Command::new("run"));
        let parsed = StopCosts::from_arg_matches(&command.get_matches_from(["run"]));
        assert_eq!(parsed.unwrap(), StopCosts::default());
    }

    #[test]
    fn checkpoint_interval_needs_a_unit_or_keyword() {
        let cases = [
            ("30m", Ok(CheckpointInterval::Ms(1_800_000))),
            ("0s", Ok(CheckpointInterval::Continuous)),
            ("continuous", Ok(CheckpointInterval::Continuous)),
            ("never", Ok(CheckpointInterval::Never)),
        ];
        for (text, expected) in cases {
            assert_eq!(text.parse(), expected, "{text}");
        }
        let error = "30".parse::<CheckpointInterval>().unwrap_err();
        assert!(error.contains("such as 30m"), "{error}");
    }
}
