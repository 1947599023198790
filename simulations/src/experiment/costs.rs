//! What stops cost recorded jobs: restarts, and work that no checkpoint has kept.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use berth_world::workload_sim::{Overhead, Overheads};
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
    pub checkpoint_every: SaveEvery,
}

/// Work between two checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveEvery {
    /// All the time, so that nothing is ever lost.
    Continuous,
    /// So many milliseconds, more than 0.
    Ms(u64),
    /// Not at all.
    Never,
}

impl FromStr for SaveEvery {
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

/// What is assumed on the command line if nothing is said.
impl Default for StopCosts {
    fn default() -> Self {
        Self {
            restart_cost: Duration::from_secs(30),
            checkpoint_every: SaveEvery::Ms(30 * 60_000),
        }
    }
}

impl StopCosts {
    /// The same for the twin.
    pub fn overheads(&self) -> Overheads {
        let usual = Overhead {
            // What was recorded has its first start in it.
            first_start_ms: 0,
            restart_ms: milliseconds(self.restart_cost),
            checkpoint_every_ms: match self.checkpoint_every {
                SaveEvery::Continuous => 0,
                SaveEvery::Ms(ms) => ms,
                SaveEvery::Never => u64::MAX,
            },
            // And what it took to save.
            save_ms: 0,
            // Masters ask for a checkpoint first.
            eviction_loses: self.checkpoint_every == SaveEvery::Never,
        };
        Overheads {
            usual,
            ..Overheads::default()
        }
    }
}

impl fmt::Display for StopCosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |ms: u64| humantime::format_duration(Duration::from_millis(ms));
        let restart = humantime::format_duration(self.restart_cost);
        write!(f, "a stopped job needs {restart} to restart, and ")?;
        match self.checkpoint_every {
            SaveEvery::Continuous => write!(f, "loses no work"),
            SaveEvery::Ms(ms) => write!(
                f,
                "a node failure loses the work since the last checkpoint, saved every {}",
                shown(ms)
            ),
            SaveEvery::Never => write!(f, "loses all its work"),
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
    fn the_command_line_has_the_same_defaults() {
        let command = StopCosts::augment_args(clap::Command::new("run"));
        let said = StopCosts::from_arg_matches(&command.get_matches_from(["run"]));
        assert_eq!(said.expect("all have defaults"), StopCosts::default());
    }

    #[test]
    fn how_often_jobs_save_has_a_unit_or_a_name() {
        let cases = [
            ("30m", Ok(SaveEvery::Ms(1_800_000))),
            ("0s", Ok(SaveEvery::Continuous)),
            ("continuous", Ok(SaveEvery::Continuous)),
            ("never", Ok(SaveEvery::Never)),
        ];
        for (text, wanted) in cases {
            assert_eq!(text.parse(), wanted, "{text}");
        }
        let refused = "30".parse::<SaveEvery>().expect_err("it has no unit");
        assert!(refused.contains("such as 30m"), "{refused}");
    }
}
