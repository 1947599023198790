//! What made an attempt fail, in the words of the worker that began it.
//!
//! When one rank of a training dies, all others fail within moments on their connections to it, and what they print says nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_api::error_line::{TAIL_BYTES, error_in, is_symptom, lines_of};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobView};
use futures_util::future::BoxFuture;
use futures_util::future::join_all;

use crate::client::Client;
use crate::logs::{copy, of_attempt};
use crate::workers::{self, MAX_FOLLOWED};

/// Lines that are shown.
const SHOWN: usize = 10;
/// A node that does not answer by then is left out.
const PATIENCE: Duration = Duration::from_secs(3);
/// Words with which programs give up.
const ALARMS: [&str; 6] = ["nan", "error", "fatal", "abort", "aborting", "stopping"];

/// The worker whose failure came first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// The attempt.
    pub epoch: Epoch,
    /// The worker.
    pub rank: u32,
    /// Its last lines. If they do not have the error itself, that stands before them.
    pub lines: Vec<String>,
    /// They only tell that a peer had gone, and no worker's tell why.
    pub is_effect: bool,
}

/// The newest attempt, if a task has failed in it; with that task.
pub fn failed_attempt(job: &JobView, epoch: Option<Epoch>) -> Option<(Epoch, u32)> {
    let past = job.past.iter().map(|past| (past.epoch, Some(&past.end)));
    let current = job.attempt.iter().map(|attempt| match &attempt.phase {
        AttemptPhase::Stopping(end) => (attempt.epoch, Some(end)),
        AttemptPhase::Starting | AttemptPhase::Running => (attempt.epoch, None),
    });
    let mut all = past.chain(current);
    match all.rfind(|(own, _)| epoch.is_none_or(|epoch| epoch == *own))? {
        // 75 asks for another attempt.
        (epoch, Some(AttemptEnd::Failed { rank, code, .. })) if ![-1, 75].contains(code) => {
            Some((epoch, rank.0))
        }
        _ => None,
    }
}

/// The cause of the failure of an attempt, or of the newest one. `None` if it has not failed, or its output cannot be read.
pub fn of<'a>(
    client: &'a Client,
    job: &'a JobView,
    epoch: Option<Epoch>,
) -> BoxFuture<'a, Option<Cause>> {
    Box::pin(async move {
        let (epoch, first) = failed_attempt(job, epoch)?;
        let read = |rank| async move { (rank, tail(client, job, epoch, rank).await) };
        let mut found = read(first).await;
        // A process closes its connections before it ends, so a peer can be seen to end first.
        let mut is_effect = false;
        if found.1.iter().any(|line| is_symptom(line)) {
            let ranks = 0..workers::with_output(job, epoch).min(MAX_FOLLOWED);
            let others = ranks.filter(|rank| *rank != first);
            let mut all = vec![found];
            all.extend(join_all(others.map(read)).await);
            let mut blamed = origin(&all);
            if blamed.is_none() && error_in(&all[0].1).is_none() {
                let of_output = all.iter().map(async |(rank, _)| {
                    let task = of_attempt(job.id, epoch, *rank);
                    let lines = tail_of(client, task, LogStream::Stdout).await;
                    (*rank, lines.unwrap_or_default())
                });
                blamed = origin(&join_all(of_output).await);
                is_effect = blamed.is_none() && all.len() > 1;
            }
            found = all.swap_remove(blamed.unwrap_or(0));
        }
        let (rank, mut lines) = (found.0, shown(&found.1));
        // Many programs log their errors to standard output, and have only old warnings on the other.
        if error_in(&found.1).is_none() {
            let out = tail_of(client, of_attempt(job.id, epoch, rank), LogStream::Stdout).await;
            let out = out.filter(|out| !out.is_empty() && *out != found.1);
            if let Some(out) = out {
                let half =
                    |lines: &[String]| lines[lines.len().saturating_sub(SHOWN / 2)..].to_vec();
                lines = [half(&out), half(&lines)].concat();
            }
        }
        (!lines.is_empty()).then_some(Cause {
            epoch,
            rank,
            lines,
            is_effect,
        })
    })
}

/// Of the last lines of each worker, the first that has an error; or else words of one. What all have printed was survived.
fn origin(all: &[(u32, Vec<String>)]) -> Option<usize> {
    let bare = |line: &String| line.replace(|c: char| c.is_ascii_digit(), "");
    let sets = all
        .iter()
        .map(|(_, lines)| BTreeSet::from_iter(lines.iter().map(bare)));
    let common = sets
        .reduce(|common, own| &common & &own)
        .unwrap_or_default();
    let own = all.iter().map(|(_, lines)| {
        let own = lines.iter().filter(|line| !common.contains(&bare(line)));
        Vec::from_iter(own.cloned())
    });
    let own = Vec::from_iter(own);
    let has_alarm = |lines: &Vec<String>| {
        let is_alarm = |word: &str| ALARMS.iter().any(|alarm| word.eq_ignore_ascii_case(alarm));
        let mut last = lines.iter().rev().take(SHOWN);
        !lines.iter().any(|line| is_symptom(line))
            && last.any(|line| line.split(|c: char| !c.is_alphabetic()).any(is_alarm))
    };
    let with_error = own.iter().position(|lines| error_in(lines).is_some());
    with_error.or_else(|| own.iter().position(has_alarm))
}

/// The last lines of standard error; those of standard output if there are none.
async fn tail(client: &Client, job: &JobView, epoch: Epoch, rank: u32) -> Vec<String> {
    let read = |stream| tail_of(client, of_attempt(job.id, epoch, rank), stream);
    match read(LogStream::Stderr).await {
        Some(lines) if lines.is_empty() => read(LogStream::Stdout).await,
        other => other,
    }
    .unwrap_or_default()
}

/// `None` if its node does not answer.
async fn tail_of(client: &Client, task: LogsRequest, stream: LogStream) -> Option<Vec<String>> {
    let request = LogsRequest {
        stream: stream.into(),
        follow: false,
        tail_bytes: Some(TAIL_BYTES),
        ..task
    };
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(PATIENCE, copy(client, request, &mut bytes)).await;
    let lines = lines_of(&bytes);
    (matches!(read, Ok(Ok(()))) || !lines.is_empty()).then_some(lines)
}

fn shown(lines: &[String]) -> Vec<String> {
    let from = lines.len().saturating_sub(SHOWN);
    let earlier = error_in(lines).filter(|at| *at < from);
    let earlier = earlier
        .into_iter()
        .flat_map(|at| [lines[at].clone(), "…".to_owned()]);
    earlier.chain(lines[from..].iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_is_shown_although_its_peers_and_its_launcher_have_said_more() {
        let own = "[rank3]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB";
        let peer = "[rank2]: RuntimeError: [../gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:4711";
        let mut lines = vec![
            "step 7",
            own,
            peer,
            "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
        ];
        lines.extend(["  time : today"; 12]);
        let lines: Vec<String> = lines.into_iter().map(String::from).collect();
        assert_eq!(shown(&lines)[..3], [own, "…", "  time : today"]);
        assert_eq!(error_in(&lines[2..]), None);
        assert_eq!(shown(&lines[..3]), lines[..3]);
    }

    #[test]
    fn a_worker_is_blamed_for_what_only_it_has_said() {
        let old = "ModuleNotFoundError: No module named 'apex'";
        let peer = "RuntimeError: Connection closed by peer";
        for (last, blamed) in [
            (
                "[rank2]: torch.OutOfMemoryError: CUDA out of memory",
                Some(2),
            ),
            ("  what():  CUDA error: an illegal memory access", Some(2)),
            ("Loss is nan, stopping training", Some(2)),
            ("epoch 3 done", None),
        ] {
            let lines = |last: &str| vec![old.to_owned(), last.to_owned()];
            let all = [(0, lines(peer)), (1, lines("step 7")), (2, lines(last))];
            assert_eq!(origin(&all), blamed, "{last}");
        }
    }

    #[test]
    fn errors_of_a_worker_are_told_from_those_of_its_peers() {
        for (line, is_own) in [
            ("[rank1]: AssertionError", true),
            ("Fatal Python error: Segmentation fault", true),
            ("    raise ValueError", false),
            (
                "[rank0]: torch.distributed.DistBackendError: NCCL error in: NCCLUtils.hpp:268",
                false,
            ),
            ("[rank0]: ncclInternalError: Internal check failed.", false),
        ] {
            assert_eq!(error_in(&[line.to_owned()]).is_some(), is_own, "{line}");
        }
    }
}
