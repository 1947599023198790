//! Every night the leader has the trainer work on a backup, in a process of the lowest priority, and does what follows from its comparison.

use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use berth_api::{Request, Response};
use berth_types::{PolicyChange, Training};
use jiff::ZonedDateTime;
use jiff::civil::Time;
use rustix::process::{Pid, setpriority_process};
use tokio::process::Command;
use tokio::time::{Duration, sleep, timeout};
use tracing::{info, warn};

use crate::service::{backup, policies};
use crate::shared::Shared;

const TRAINER: &str = "berth-train";
/// Below the data directory, while it runs.
const FOLDER: &str = "training";
const NICEST: i32 = 19;
/// It is given up after so long.
const LONGEST: Duration = Duration::from_secs(12 * 3_600);
/// The clock may be set meanwhile.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The first such time of day after `now`. Where summer time skips it, an hour later.
fn next(now: &ZonedDateTime, at: Time) -> Option<ZonedDateTime> {
    let days = [now.date(), now.date().tomorrow().ok()?].into_iter();
    let mut all = days.filter_map(|day| {
        day.to_datetime(at)
            .to_zoned_datetime(now.time_zone().clone())
            .ok()
    });
    all.find(|then| then > now)
}

/// Never ends.
pub(crate) async fn every_day(shared: &Shared, at: Option<Time>, policy: &str) {
    while let Some(due) = at.and_then(|at| next(&ZonedDateTime::now(), at)) {
        while ZonedDateTime::now() < due {
            sleep(LOOK_EVERY).await;
        }
        if !shared.leader.borrow().is_self {
            continue;
        }
        let folder = shared.data_dir.join(FOLDER);
        let _ = std::fs::remove_dir_all(&folder);
        if let Err(why) = train(shared, &folder, policy).await {
            warn!(why, "there is no candidate for the learned policy");
            let _ = change(
                shared,
                PolicyChange::Drop(format!("of {}", due.date())),
                &why,
            )
            .await;
        }
        let _ = std::fs::remove_dir_all(&folder);
    }
    std::future::pending().await
}

async fn train(shared: &Shared, folder: &Path, policy: &str) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(folder)
        .map_err(failed)?;
    let history = folder.join("history");
    let (mut file, mut chunks) = (
        std::fs::File::create(&history).map_err(failed)?,
        backup::backup(shared).await.map_err(|e| e.message)?,
    );
    let write = move || -> std::io::Result<()> {
        while let Some(chunk) = chunks.blocking_recv() {
            file.write_all(&chunk.map_err(std::io::Error::other)?.data)?;
        }
        Ok(())
    };
    tokio::task::spawn_blocking(write)
        .await
        .map_err(|e| e.to_string())?
        .map_err(failed)?;
    let beside = std::env::current_exe()
        .ok()
        .map(|own| own.with_file_name(TRAINER));
    let mut command = Command::new(
        beside
            .filter(|path| path.is_file())
            .unwrap_or_else(|| PathBuf::from(TRAINER)),
    );
    command
        .args(Training::ARGUMENTS)
        .args(["--jobs", "1", "--policy", policy])
        .arg("--trace")
        .arg(&history)
        .arg("--out")
        .arg(folder);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let child = command.spawn().map_err(|error| {
        format!("{TRAINER} cannot be started: {error}; install it beside berth-scheduler")
    })?;
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
        // Threads that it starts later inherit that.
        let _ = setpriority_process(Some(pid), NICEST);
    }
    info!("training has begun");
    let ended = timeout(LONGEST, child.wait_with_output())
        .await
        .map_err(|_| format!("{TRAINER} took longer than {LONGEST:?}"))?
        .map_err(failed)?;
    if !ended.status.success() {
        let words = String::from_utf8_lossy(&ended.stderr);
        let last = words
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("error: "));
        return Err(last.map_or_else(|| format!("{TRAINER}: {}", ended.status), str::to_owned));
    }
    hand_in(shared, folder).await
}

/// Tells the cluster what the trainer has left in its folder.
async fn hand_in(shared: &Shared, folder: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
    let read = |name: &str| std::fs::read(folder.join(name)).map_err(failed);
    let training: Training = serde_json::from_slice(&read(Training::FILE)?)
        .map_err(|error| format!("cannot parse the output of {TRAINER}: {error}"))?;
    for one in training.changes(read(Training::CANDIDATE)?) {
        change(shared, one, &training.summary).await?;
    }
    if let Some(replay) = training.replay
        && let Ok(Response::Error(error)) | Err(error) =
            shared.call(Request::RecordReplay(replay)).await
    {
        warn!(error.message, "the replay of the last week is not kept");
    }
    Ok(())
}

/// Reaches whoever leads by now.
async fn change(shared: &Shared, mut change: PolicyChange, reason: &str) -> Result<(), String> {
    if let PolicyChange::Load(artifact) = &mut change {
        *artifact = policies::read(std::mem::take(&mut artifact.file)).map_err(|e| e.message)?;
    }
    match shared
        .call(Request::ChangePolicy {
            change,
            reason: reason.to_owned(),
            user: String::new(),
        })
        .await
    {
        Ok(Response::Error(error)) | Err(error) => Err(error.message),
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_day_has_one_training_also_when_the_clocks_are_changed() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("a rule");
        let mut now = jiff::civil::date(2026, 1, 1)
            .at(12, 0, 0, 0)
            .to_zoned_datetime(zone)
            .expect("a time");
        for _ in 0..365 {
            let then = next(&now, jiff::civil::time(2, 30, 0, 0)).expect("there is another day");
            assert_eq!(then.date(), now.date().tomorrow().expect("a day"));
            now = then;
        }
    }
}
