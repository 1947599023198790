//! Finds the worker whose error made an attempt fail, and its last output.
//!
//! When one rank of a training job dies, all others soon fail on their connections to it, and their errors are only
//! symptoms.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_api::error_line::{TAIL_BYTES, find_error_line, is_peer_failure, visible_lines};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobView};
use futures_util::future::BoxFuture;
use futures_util::future::join_all;

use crate::client::Client;
use crate::logs::{attempt_request, copy};
use crate::workers::{self, MAX_FOLLOWED};

const EXCERPT_LINES: usize = 10;
/// A node that does not respond within this time is skipped.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Words that suggest that a program is giving up.
const ALARM_WORDS: [&str; 6] = ["nan", "error", "fatal", "abort", "aborting", "stopping"];

/// The worker whose failure came first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootCause {
    pub epoch: Epoch,
    pub rank: u32,
    /// The worker's last lines, preceded by the error line if that came earlier.
    pub lines: Vec<String>,
    /// True if the lines only report a lost peer, and no worker's output shows why.
    pub is_secondary: bool,
}

/// Returns the epoch and the failed rank if a task failed in the given attempt, by default the newest.
pub fn failed_attempt(job: &JobView, epoch: Option<Epoch>) -> Option<(Epoch, u32)> {
    let past = job.past.iter().map(|past| (past.epoch, Some(&past.end)));
    let current = job.attempt.iter().map(|attempt| match &attempt.phase {
        AttemptPhase::Stopping(end) => (attempt.epoch, Some(end)),
        AttemptPhase::Starting | AttemptPhase::Running => (attempt.epoch, None),
    });
    let mut attempts = past.chain(current);
    match attempts.rfind(|(candidate, _)| epoch.is_none_or(|epoch| epoch == *candidate))? {
        // Exit code 75 requests another attempt.
        (epoch, Some(AttemptEnd::Failed { rank, code, .. })) if ![-1, 75].contains(code) => {
            Some((epoch, rank.0))
        }
        _ => None,
    }
}

/// Finds the root cause for the given attempt, by default the newest. `None` if it has not failed, or its output cannot
/// be read.
pub fn find<'a>(
    client: &'a Client,
    job: &'a JobView,
    epoch: Option<Epoch>,
) -> BoxFuture<'a, Option<RootCause>> {
    Box::pin(async move {
        let (epoch, first) = failed_attempt(job, epoch)?;
        let read = |rank| async move { (rank, tail(client, job, epoch, rank).await) };
        let mut found = read(first).await;
        // A process closes its connections before it ends, so a peer can be seen to end first.
        let mut is_secondary = false;
        if found.1.iter().any(|line| is_peer_failure(line)) {
            let ranks = 0..workers::count_with_output(job, epoch).min(MAX_FOLLOWED);
            let others = ranks.filter(|rank| *rank != first);
            let mut tails = vec![found];
            tails.extend(join_all(others.map(read)).await);
            let mut blamed = find_culprit(&tails);
            if blamed.is_none() && find_error_line(&tails[0].1).is_none() {
                let stdout_tails = tails.iter().map(async |(rank, _)| {
                    let task = attempt_request(job.id, epoch, *rank);
                    let lines = tail_stream(client, task, LogStream::Stdout).await;
                    (*rank, lines.unwrap_or_default())
                });
                blamed = find_culprit(&join_all(stdout_tails).await);
                is_secondary = blamed.is_none() && tails.len() > 1;
            }
            found = tails.swap_remove(blamed.unwrap_or(0));
        }
        let rank = found.0;
        let mut lines = excerpt(&found.1);
        // Many programs log their errors to standard output, and have only old warnings on the other.
        if find_error_line(&found.1).is_none() {
            let out = tail_stream(
                client,
                attempt_request(job.id, epoch, rank),
                LogStream::Stdout,
            )
            .await;
            let out = out.filter(|out| !out.is_empty() && *out != found.1);
            if let Some(out) = out {
                let half = |lines: &[String]| {
                    lines[lines.len().saturating_sub(EXCERPT_LINES / 2)..].to_vec()
                };
                lines = [half(&out), half(&lines)].concat();
            }
        }
        (!lines.is_empty()).then_some(RootCause {
            epoch,
            rank,
            lines,
            is_secondary,
        })
    })
}

/// Returns the index of the first tail with an error, or else with an alarm word. Lines that all workers printed are
/// ignored, since they were survived.
fn find_culprit(tails: &[(u32, Vec<String>)]) -> Option<usize> {
    let without_digits = |line: &String| line.replace(|c: char| c.is_ascii_digit(), "");
    let sets = tails
        .iter()
        .map(|(_, lines)| lines.iter().map(without_digits).collect::<BTreeSet<_>>());
    let common = sets
        .reduce(|common, lines| &common & &lines)
        .unwrap_or_default();
    let unique = tails.iter().map(|(_, lines)| {
        let unique = lines
            .iter()
            .filter(|line| !common.contains(&without_digits(line)));
        Vec::from_iter(unique.cloned())
    });
    let unique = Vec::from_iter(unique);
    let has_alarm = |lines: &Vec<String>| {
        let is_alarm = |word: &str| {
            ALARM_WORDS
                .iter()
                .any(|alarm| word.eq_ignore_ascii_case(alarm))
        };
        let mut last = lines.iter().rev().take(EXCERPT_LINES);
        !lines.iter().any(|line| is_peer_failure(line))
            && last.any(|line| line.split(|c: char| !c.is_alphabetic()).any(is_alarm))
    };
    let with_error = unique
        .iter()
        .position(|lines| find_error_line(lines).is_some());
    with_error.or_else(|| unique.iter().position(has_alarm))
}

/// The last lines of standard error; those of standard output if there are none.
async fn tail(client: &Client, job: &JobView, epoch: Epoch, rank: u32) -> Vec<String> {
    let read = |stream| tail_stream(client, attempt_request(job.id, epoch, rank), stream);
    match read(LogStream::Stderr).await {
        Some(lines) if lines.is_empty() => read(LogStream::Stdout).await,
        other => other,
    }
    .unwrap_or_default()
}

/// Reads the last lines of one stream. `None` if the node does not respond.
async fn tail_stream(client: &Client, task: LogsRequest, stream: LogStream) -> Option<Vec<String>> {
    let request = LogsRequest {
        stream: stream.into(),
        follow: false,
        tail_bytes: Some(TAIL_BYTES),
        ..task
    };
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(READ_TIMEOUT, copy(client, request, &mut bytes)).await;
    let lines = visible_lines(&bytes);
    (matches!(read, Ok(Ok(()))) || !lines.is_empty()).then_some(lines)
}

fn excerpt(lines: &[String]) -> Vec<String> {
    let from = lines.len().saturating_sub(EXCERPT_LINES);
    let earlier = find_error_line(lines).filter(|index| *index < from);
    let earlier = earlier
        .into_iter()
        .flat_map(|index| [lines[index].clone(), "…".to_owned()]);
    earlier.chain(lines[from..].iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_keeps_the_error_despite_later_output() {
        let error =
            "[rank3]: torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB";
        let peer = "[rank2]: RuntimeError: [../gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:4711";
        let mut lines = vec![
            "step 7",
            error,
            peer,
            "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
        ];
        lines.extend(["  time : today"; 12]);
        let lines: Vec<String> = lines.into_iter().map(String::from).collect();
        assert_eq!(excerpt(&lines)[..3], [error, "…", "  time : today"]);
        assert_eq!(find_error_line(&lines[2..]), None);
        assert_eq!(excerpt(&lines[..3]), lines[..3]);
    }

    #[test]
    fn worker_is_blamed_only_for_its_unique_output() {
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
            let tails = [(0, lines(peer)), (1, lines("step 7")), (2, lines(last))];
            assert_eq!(find_culprit(&tails), blamed, "{last}");
        }
    }

    #[test]
    fn root_errors_are_distinguished_from_peer_errors() {
        for (line, is_root_error) in [
            ("[rank1]: AssertionError", true),
            ("Fatal Python error: Segmentation fault", true),
            ("    raise ValueError", false),
            (
                "[rank0]: torch.distributed.DistBackendError: NCCL error in: NCCLUtils.hpp:268",
                false,
            ),
            ("[rank0]: ncclInternalError: Internal check failed.", false),
        ] {
            assert_eq!(
                find_error_line(&[line.to_owned()]).is_some(),
                is_root_error,
                "{line}"
            );
        }
    }
}
