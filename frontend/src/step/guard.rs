//! A child of the caller that ends its step if it dies. Nodes cannot tell a dead caller from a broken connection; a pipe can.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_client::attach::{Request, StepConnection};
use berth_client::{Client, Error};
use berth_proto::v1::change_job_request::Change;
use berth_proto::v1::{AttachTo, StepOf};
use berth_step::engine::exit_of;
use berth_step::host::GUARDED_AWAY_MS;
use berth_types::{JobId, StepExit, StepRecord};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::failure::Outcome;

/// What would be left to clean up.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Guarded {
    /// The job's id.
    pub job: u64,
    /// The job's attempt, if known.
    pub attempt: Option<u32>,
    /// The worker and the id of each host.
    pub hosts: Vec<(u32, String)>,
    /// Of the step's record; empty for a shell, which has none.
    pub key: String,
    /// The step's exit, once the caller knows it.
    pub exit: Option<StepExit>,
}

impl Guarded {
    pub(super) fn task(&self, rank: u32) -> AttachTo {
        AttachTo {
            job: self.job,
            attempt: self.attempt,
            rank,
            target: None,
        }
    }
}

/// Acts when it is dropped or this process dies. If it could not start, hosts end by their own timeout.
pub struct Guard(Option<Child>);

impl Guard {
    /// Starts the guard process.
    pub fn start(context: &Context) -> Self {
        let (mut command, global) = (Command::new("/proc/self/exe"), &context.global);
        command.arg0("berth").arg("guard-step");
        command.args(global.addr.iter().flat_map(|addr| ["--addr", addr]));
        for (flag, dir) in [("--dir", &global.dir), ("--tls-dir", &global.tls_dir)] {
            if let Some(dir) = dir {
                command.arg(flag).arg(dir);
            }
        }
        // Signals for the caller's process group must miss it.
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Self(command.spawn().ok())
    }

    /// Replaces what it guards.
    pub fn watch(&mut self, guarded: &Guarded) {
        if let Some(pipe) = self.0.as_mut().and_then(|child| child.stdin.as_mut()) {
            let line = serde_json::to_string(guarded).unwrap_or_default() + "\n";
            // Somebody may have killed it.
            let _ = pipe.write_all(line.as_bytes());
        }
    }

    /// The step is over.
    pub fn dismiss(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// `berth guard-step`.
pub async fn serve(context: &Context) -> Outcome {
    let lines = std::io::stdin().lines().map_while(Result::ok);
    let Some(guarded) = lines
        .filter_map(|line| serde_json::from_str::<Guarded>(&line).ok())
        .last()
    else {
        return Ok(0);
    };
    let client = context.client_in(&guarded.job.to_string())?;
    client.wait_for_masters(|_| {});
    let hosts = guarded.hosts.iter().map(|(rank, id)| {
        let (connection, handle) = StepConnection::new(
            guarded.task(*rank),
            StepOf {
                id: id.clone(),
                ..StepOf::default()
            },
        );
        handle.send(Request::Cancel);
        connection.run(&client, |_, _| {})
    });
    let clean_up = async {
        // A host that no longer answers counts as cancelled.
        let exits = join_all(hosts).await.into_iter().map(|end| {
            end.map_or(StepExit::of_signal(berth_step::TERM), |ended| {
                exit_of(&ended)
            })
        });
        if !guarded.key.is_empty() {
            record_end(
                context,
                &client,
                &guarded,
                guarded.exit.unwrap_or(StepExit::of_all(exits)),
            )
            .await;
        }
    };
    // The cluster may be gone for good.
    let _ = tokio::time::timeout(Duration::from_millis(GUARDED_AWAY_MS), clean_up).await;
    Ok(0)
}

/// Closes the step's record. Masters refuse that once the job is over, which has closed it.
pub(super) async fn record_end(context: &Context, client: &Client, step: &Guarded, exit: StepExit) {
    let record = async |exit: StepExit| {
        let record = StepRecord {
            key: step.key.clone(),
            exit: Some(exit),
            ..StepRecord::default()
        };
        client
            .change(
                JobId(step.job),
                Change::EndStep((&record).into()),
                &context.user(),
            )
            .await
    };
    if matches!(record(exit).await, Err(Error::Api(error)) if error.reason == "CLUSTER_NOT_UPGRADED")
    {
        let _ = record(StepExit {
            timed_out: false,
            ..exit
        })
        .await;
    }
}
