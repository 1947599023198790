//! `berth-agent start-cost`: measures what the pre-exec setup adds to a process's start time. `berth bench run` prints
//! the result.

use std::io::{self, Error};
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use super::ExecSetup;

/// Odd, so that the median is one of the samples.
const RUNS: usize = 501;

/// Returns the median time to spawn `/bin/true` with each setup, in microseconds. Runs are interleaved. Needs root and
/// an existing account.
pub fn measure(account: &str) -> io::Result<Value> {
    let resolved = berth_accounts::lookup_by_name(account)?
        .ok_or_else(|| Error::other(format!("there is no account `{account}`")))?;
    let unprivileged = ExecSetup::for_account(Some(&resolved));
    let confined = ExecSetup {
        account: Some(resolved),
        ..ExecSetup::with_private_dev()
    };

    let mut variants = [None, Some(unprivileged), Some(confined)].map(|setup| (setup, Vec::new()));
    for _ in 0..RUNS {
        for (setup, times) in &mut variants {
            let started = Instant::now();
            let mut command = Command::new("/bin/true");
            if let Some(setup) = setup {
                setup.apply(&mut command)?;
            }
            // Even root may not be allowed to create mount namespaces.
            if let Ok(mut child) = command.spawn() {
                times.push(started.elapsed().as_secs_f64() * 1e6);
                child.wait()?;
            }
        }
    }

    let [plain, unprivileged, confined] = variants.map(|(_, mut times)| {
        times.sort_by(f64::total_cmp);
        times.get(times.len() / 2).copied()
    });
    Ok(json!({ "plain_us": plain, "account_us": unprivileged, "account_and_devices_us": confined }))
}
