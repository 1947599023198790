//! The audit log: who did what, from where, granted or refused. One JSON object a line; `docs/operate/security.md` has the keys.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use axum::response::Response;
use berth_api::Request;
use berth_tls::{Leaf, Peer, Remote};
use berth_types::Role;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::{Config, StartError};

/// Lines that may wait for the disk. Calls never do.
const WAITING: usize = 65_536;
/// Calls that change nothing and show nothing private to others, and traffic of daemons: written only if they are refused.
const QUIET: [&str; 29] = [
    "Get",
    "List",
    "Why",
    "Watch",
    "GetLedger",
    "Explain",
    "Status",
    "Members",
    "Events",
    "Report",
    "Check",
    "ServerReflectionInfo",
    "Stream",
    "SnapshotInstall",
    "FetchHistory",
    "MissingChunks",
    "PutChunks",
    "GetChunks",
    "Locate",
    "Route",
    "ListKeys",
    "GetSubscription",
    "GetCaller",
    "GetOverview",
    "GetCurves",
    "ListHoldings",
    "GetConfig",
    "ListTeams",
    "GetTeamUsage",
];
/// Of what a caller can choose.
const MAX_TEXT_BYTES: usize = 300;

tokio::task_local! {
    /// What the call that is being served is about.
    static ABOUT: Arc<Mutex<About>>;
}

#[derive(Default)]
struct About {
    object: Option<String>,
    action: Option<String>,
}

/// Says what the current call is about. Never a command, a variable's value or a token.
pub(crate) fn note(object: impl FnOnce() -> Option<String>) {
    // There is none without an audit log.
    let _ = ABOUT.try_with(|about| {
        if let Some(object) = object() {
            about.lock().unwrap_or_else(PoisonError::into_inner).object = Some(short(object));
        }
    });
}

/// Says which of the things that a call can do it is.
pub(crate) fn note_action(action: impl FnOnce() -> String) {
    let _ = ABOUT.try_with(|about| {
        about.lock().unwrap_or_else(PoisonError::into_inner).action = Some(action());
    });
}

/// What the call is about, from what is asked of the replica.
pub(crate) fn note_request(request: &Request) {
    note(|| {
        Some(match request {
            Request::GetJob { job }
            | Request::Cancel { job, .. }
            | Request::Scale { job, .. }
            | Request::ChangeJob { job, .. } => format!("job {job}"),
            Request::Submit { spec, .. } => format!("job `{}` of {}", spec.name, spec.user),
            Request::SubmitWorkflow { workflow, .. } => {
                format!(
                    "workflow `{}` with {} jobs",
                    workflow.name,
                    workflow.jobs.len()
                )
            }
            Request::SetDrain { name, .. }
            | Request::FenceNode { name }
            | Request::ChangeNode { name, .. }
            | Request::SetHealth { name, .. } => format!("node {name}"),
            Request::SetWindow(window) => format!("reservation {}", window.name),
            Request::DeleteWindow(name) => format!("reservation {name}"),
            Request::SetQueue { name, .. } | Request::DeleteQueue { name } => {
                format!("queue {name}")
            }
            Request::ApplyConfig { config, .. } => {
                let (queues, teams, qos) =
                    (config.queues.len(), config.teams.len(), config.qos.len());
                format!("configuration with {queues} queues, {teams} teams and {qos} QOS")
            }
            Request::AddMaster { id, .. } | Request::RemoveMaster { id } => format!("master {id}"),
            Request::IssueCertificate { identity, .. }
            | Request::RevokeCertificates { identity } => identity.to_string(),
            Request::ChangeSecret(change) if change.replaces.is_none() => {
                format!("secret {} of {}", change.name, change.user)
            }
            _ => return None,
        })
    });
}

fn short(mut text: String) -> String {
    berth_types::host::shorten(&mut text, MAX_TEXT_BYTES);
    text
}

/// The way to the file.
pub(crate) struct Audit {
    master: u64,
    lines: SyncSender<Value>,
    dropped: Arc<AtomicU64>,
}

/// Written when it is dropped: a caller who hangs up before the answer has still called.
struct Line<'a> {
    audit: &'a Audit,
    fields: Value,
    about: Arc<Mutex<About>>,
    is_quiet: bool,
}

impl Drop for Line<'_> {
    fn drop(&mut self) {
        let mut about = self.about.lock().unwrap_or_else(PoisonError::into_inner);
        self.fields["object"] = about.object.take().into();
        self.fields["action"] = about.action.take().into();
        if !self.is_quiet && self.audit.lines.try_send(self.fields.take()).is_err() {
            self.audit.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Audit {
    /// `None` if none is configured.
    pub(crate) fn open(config: &Config) -> Result<Option<Self>, StartError> {
        let Some(path) = config.people.audit_log.clone() else {
            return Ok(None);
        };
        append(&path, "").map_err(|error| {
            StartError::Setting(format!(
                "cannot write {} (`audit_log`): {error}",
                path.display()
            ))
        })?;
        let (lines, waiting) = sync_channel(WAITING);
        let dropped = Arc::<AtomicU64>::default();
        let count = Arc::clone(&dropped);
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write(&path, &waiting, &count))?;
        Ok(Some(Self {
            master: config.id.0,
            lines,
            dropped,
        }))
    }

    /// Serves a call and writes its line.
    pub(crate) async fn record(
        &self,
        remote: &Remote,
        caller: Option<&Leaf>,
        path: &str,
        answer: impl Future<Output = Response>,
    ) -> Response {
        let role = caller
            .map(|leaf| leaf.identity.role)
            .or((remote.peer == Peer::Local).then_some(Role::Admin));
        let via = match (&remote.peer, caller) {
            (Peer::Certified(peer), Some(caller)) if peer.identity != caller.identity => {
                Some(&peer.identity.name)
            }
            _ => None,
        };
        let mut line = Line {
            audit: self,
            fields: json!({
                "time": humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
                "master": self.master,
                "who": caller.map(|leaf| &leaf.identity.name),
                "role": role.map(Role::as_str),
                "by_job": caller.and_then(|leaf| leaf.job).map(|job| job.0),
                "via": via,
                "uid": remote.uid,
                "from": remote.address.map_or("unix".to_owned(), |address| address.to_string()),
                "call": short(path.trim_start_matches("/berth.v1.").to_owned()),
                "result": "unanswered",
            }),
            about: Arc::default(),
            is_quiet: path
                .rsplit('/')
                .next()
                .is_some_and(|method| QUIET.contains(&method)),
        };
        let response = ABOUT.scope(Arc::clone(&line.about), answer).await;
        line.fields["result"] = "granted".into();
        if let Some(status) =
            Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
        {
            let is_refused = matches!(
                status.code(),
                Code::PermissionDenied | Code::Unauthenticated
            );
            line.is_quiet &= !is_refused;
            line.fields["result"] = if is_refused { "refused" } else { "failed" }.into();
            line.fields["reason"] = berth_proto::from_status(&status).reason.into();
            if is_refused && caller.is_none() {
                line.fields["role"] = Value::Null;
            }
        }
        response
    }
}

fn write(path: &Path, waiting: &Receiver<Value>, dropped: &AtomicU64) {
    while let Ok(first) = waiting.recv() {
        let lines: Vec<Value> = std::iter::once(first)
            .chain(waiting.try_iter().take(WAITING))
            .collect();
        let lost = dropped.swap(0, Ordering::Relaxed);
        let gap = (lost > 0).then(|| json!({ "lost_lines": lost }));
        let text: String = gap
            .iter()
            .chain(&lines)
            .map(|line| line.to_string() + "\n")
            .collect();
        if let Err(error) = append(path, &text) {
            tracing::error!(%error, "the audit log cannot be written");
            dropped.fetch_add(lost + lines.len() as u64, Ordering::Relaxed);
        }
    }
}

/// Opens it each time, so that it can be rotated without a signal.
fn append(path: &Path, text: &str) -> io::Result<()> {
    File::options()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(path)?
        .write_all(text.as_bytes())
}
