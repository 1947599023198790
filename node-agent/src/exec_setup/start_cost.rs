//! `berth-agent start-cost`: what the way in adds to the start of a process. `berth bench run` prints it.

use std::io::{self, Error};
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use super::Entry;

const RUNS: usize = 501;

/// Medians in microseconds until `/bin/true` runs, measured in turns.
///
/// # Errors
/// Unless this process is root and the account exists.
pub fn measure(account: &str) -> io::Result<Value> {
    let found = berth_accounts::by_name(account)?
        .ok_or_else(|| Error::other(format!("there is no account `{account}`")))?;
    let dropped = Entry::of(Some(&found));
    let confined = Entry {
        account: Some(found.clone()),
        ..Entry::with_own_dev()
    };
    let mut ways = [None, Some(dropped), Some(confined)].map(|entry| (entry, Vec::new()));
    for _ in 0..RUNS {
        for (entry, times) in &mut ways {
            let began = Instant::now();
            let mut command = Command::new("/bin/true");
            entry
                .iter()
                .try_for_each(|entry| entry.apply(&mut command))?;
            // Not every root may make mount namespaces.
            if let Ok(mut child) = command.spawn() {
                times.push(began.elapsed().as_secs_f64() * 1e6);
                child.wait()?;
            }
        }
    }
    let [plain, account, devices] = ways.map(|(_, mut times)| {
        times.sort_by(f64::total_cmp);
        times.get(times.len() / 2).copied()
    });
    Ok(json!({ "plain_us": plain, "account_us": account, "account_and_devices_us": devices }))
}
