//! Browser shells in a running task. Output is an event stream, and each batch of keystrokes is a request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use berth_client::attach::{StepConnection, StepControl, StepHandle, new_step_id};
use berth_proto::v1::{AttachTo, Begin, StepOf, TerminalSize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::UiServer;
use super::auth::{SessionUser, lock};
use super::reply::{RequestParams, UiError, event_stream, parse_job_id};

/// The limit on output queued for a browser. The oldest is dropped, which a terminal tolerates.
const MAX_BUFFERED_BYTES: usize = 1 << 20;
const SEND_INTERVAL: Duration = Duration::from_millis(10);

/// The open shells by id, each with the name of its owner.
#[derive(Default)]
pub(super) struct ShellSessions(Mutex<BTreeMap<String, (String, StepHandle)>>);

fn terminal_size(params: &RequestParams) -> Result<Option<TerminalSize>, UiError> {
    let dimensions = params.number("rows")?.zip(params.number("columns")?);
    Ok(dimensions.map(|(rows, columns)| TerminalSize { rows, columns }))
}

impl ShellSessions {
    /// Forwards a resize or keystrokes. Waits for the shell to consume input, which applies backpressure to the
    /// browser.
    pub(super) async fn send(
        &self,
        user: &SessionUser,
        id: &str,
        params: &RequestParams,
    ) -> Result<String, UiError> {
        let session = lock(&self.0)
            .get(id)
            .filter(|(name, _)| *name == user.name)
            .cloned();
        let (_, mut handle) = session.ok_or_else(UiError::not_found)?;
        if let Some(size) = terminal_size(params)? {
            handle.send(StepControl::Resize(size.rows, size.columns));
        }
        if let Some(keys) = params.string("keys") {
            handle.consumed.mark_unchanged();
            handle.send(StepControl::Input(keys.into()));
            let _ = tokio::time::timeout(Duration::from_secs(5), handle.consumed.changed()).await;
        }
        Ok(String::new())
    }
}

pub(super) async fn open(
    server: &Arc<UiServer>,
    user: SessionUser,
    id: &str,
    params: &RequestParams,
) -> Result<Response, UiError> {
    let server = Arc::clone(server);
    let client = user.client;
    let job = client
        .resolve_replica(client.job(parse_job_id(id)?).await?)
        .await?;
    let rank = params.number("rank")?.unwrap_or(0);
    let id = new_step_id();
    let target = AttachTo {
        job: job.id.0,
        rank,
        ..AttachTo::default()
    };
    let (connection, handle) = StepConnection::new(
        target,
        StepOf {
            id: id.clone(),
            start: true,
            ..StepOf::default()
        },
    );
    handle.send(StepControl::Begin(
        Box::new(Begin {
            terminal: terminal_size(params)?,
            env: [("TERM".to_owned(), "xterm-256color".to_owned())].into(),
            ..Begin::default()
        }),
        0,
    ));
    lock(&server.shells.0).insert(id.clone(), (user.name, handle.clone()));
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let output = Mutex::new(Vec::new());
        let take_output =
            || json!({ "output": STANDARD.encode(std::mem::take(&mut *lock(&output))) });
        let send = async {
            let _ = sender.send(json!({ "shell": id })).await;
            while let Ok(permit) = sender.reserve().await {
                tokio::time::sleep(SEND_INTERVAL).await;
                if !lock(&output).is_empty() {
                    permit.send(take_output());
                }
            }
            handle.send(StepControl::Cancel);
            std::future::pending().await
        };
        let buffer = |data: &[u8], _| {
            let mut output = lock(&output);
            output.extend(data);
            let surplus = output.len().saturating_sub(MAX_BUFFERED_BYTES);
            output.drain(..surplus);
        };
        let ended = tokio::select! {
            ended = connection.run(&client, buffer) => ended,
            never = send => never,
        };
        lock(&server.shells.0).remove(&id);
        let end = ended.map_or_else(
            |error| error.to_string(),
            |ended| format!("exited with code {} {}", ended.code, ended.reason),
        );
        let _ = sender.send(take_output()).await;
        let _ = sender.send(json!({ "end": [end] })).await;
    });
    Ok(event_stream(ReceiverStream::new(receiver)))
}
