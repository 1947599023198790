//! A shell beside a task: its output is a stream, and each batch of keys a request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use berth_client::attach::{Request, StepConnection, StepHandle, new_step_id};
use berth_proto::v1::{AttachTo, Begin, StepOf, TerminalSize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::Page;
use super::auth::{Person, lock};
use super::reply::{Asked, Refusal, events, job_id};

/// Output that waits for a browser. A terminal can do without the older part of a flood.
const MOST_BYTES: usize = 1 << 20;
const SEND_EVERY: Duration = Duration::from_millis(10);

/// By id, each with its person.
#[derive(Default)]
pub(super) struct Shells(Mutex<BTreeMap<String, (String, StepHandle)>>);

fn size(asked: &Asked) -> Result<Option<TerminalSize>, Refusal> {
    let both = asked.number("rows")?.zip(asked.number("columns")?);
    Ok(both.map(|(rows, columns)| TerminalSize { rows, columns }))
}

impl Shells {
    /// Answers once the shell has taken what was typed before, which holds a browser back.
    pub(super) async fn send(
        &self,
        person: &Person,
        id: &str,
        asked: &Asked,
    ) -> Result<String, Refusal> {
        let found = lock(&self.0)
            .get(id)
            .filter(|(name, _)| *name == person.name)
            .cloned();
        let (_, mut handle) = found.ok_or_else(Refusal::unknown)?;
        if let Some(size) = size(asked)? {
            handle.send(Request::Size(size.rows, size.columns));
        }
        if let Some(keys) = asked.owned("keys") {
            handle.taken.mark_unchanged();
            handle.send(Request::Input(keys.into()));
            let _ = tokio::time::timeout(Duration::from_secs(5), handle.taken.changed()).await;
        }
        Ok(String::new())
    }
}

pub(super) async fn open(
    page: &Arc<Page>,
    person: Person,
    id: &str,
    asked: &Asked,
) -> Result<Response, Refusal> {
    let (page, client) = (Arc::clone(page), person.client);
    let job = client.with_tasks(client.job(job_id(id)?).await?).await?;
    let (rank, id) = (asked.number("rank")?.unwrap_or(0), new_step_id());
    let to = AttachTo {
        job: job.id.0,
        rank,
        ..AttachTo::default()
    };
    let (connection, handle) = StepConnection::new(
        to,
        StepOf {
            id: id.clone(),
            start: true,
            ..StepOf::default()
        },
    );
    handle.send(Request::Begin(
        Box::new(Begin {
            terminal: size(asked)?,
            env: [("TERM".to_owned(), "xterm-256color".to_owned())].into(),
            ..Begin::default()
        }),
        0,
    ));
    lock(&page.shells.0).insert(id.clone(), (person.name, handle.clone()));
    let (tell, told) = mpsc::channel(1);
    tokio::spawn(async move {
        let output = Mutex::new(Vec::new());
        let news = || json!({ "output": STANDARD.encode(std::mem::take(&mut *lock(&output))) });
        let send = async {
            let _ = tell.send(json!({ "shell": id })).await;
            while let Ok(room) = tell.reserve().await {
                tokio::time::sleep(SEND_EVERY).await;
                if !lock(&output).is_empty() {
                    room.send(news());
                }
            }
            handle.send(Request::Cancel);
            std::future::pending().await
        };
        let keep = |data: &[u8], _| {
            let mut output = lock(&output);
            output.extend(data);
            let surplus = output.len().saturating_sub(MOST_BYTES);
            output.drain(..surplus);
        };
        let ended = tokio::select! {
            ended = connection.run(&client, keep) => ended,
            never = send => never,
        };
        lock(&page.shells.0).remove(&id);
        let end = ended.map_or_else(
            |error| error.to_string(),
            |ended| format!("exited with code {} {}", ended.code, ended.reason),
        );
        let _ = tell.send(news()).await;
        let _ = tell.send(json!({ "end": [end] })).await;
    });
    Ok(events(ReceiverStream::new(told)))
}
