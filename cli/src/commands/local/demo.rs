//! `berth demo`: a real master and the page, with nodes and jobs that are made up.

use std::time::Duration;

use crate::args::{Demo, Global, Ui};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::cluster::{self, Plan};
use crate::local::daemons::{AgentSettings, MasterSettings};
use crate::local::layout;
use crate::process::asked_to_end;
use crate::simulated;

const READY_WITHIN: Duration = Duration::from_secs(30);

pub(crate) async fn run(context: &Context, args: &Demo) -> Outcome {
    let asked = asked_to_end()?;
    let scratch = tempfile::Builder::new().prefix("berth-demo-").tempdir()?;
    let dir = scratch.path();
    let plan = Plan {
        masters: 1,
        first_port: 0,
        agents: 1,
        name_by_address: false,
        master: MasterSettings {
            policy: args.policy.clone(),
            storage: None,
        },
        agent: AgentSettings {
            gpus: Some(2),
            gpu_model: "sim".into(),
            gpu_memory: "16GiB".into(),
            cpus: None,
            memory: None,
        },
        invited: None,
        // Thousands of made-up nodes speak seldom.
        settings: vec![("timeouts", "node", "2m".into())],
    };
    let mut started = cluster::start(dir, &plan)?;
    let own = Context::new(Global {
        addr: None,
        dir: Some(dir.to_owned()),
        tls_dir: None,
        ..context.global.clone()
    });
    let ui = Ui {
        listen: None,
        no_open: args.no_open,
        prefix: "/".into(),
        proxy_secret: None,
        user_header: String::new(),
        guests: false,
    };
    let running = async {
        started.ready(READY_WITHIN).await?;
        note(&format!(
            "all jobs and all nodes but one are simulated; Ctrl-C ends and deletes them\nexport BERTH_DIR={}",
            dir.display()
        ));
        let jobs = args.jobs.unwrap_or(2 * args.nodes);
        tokio::select! {
            failure = simulated::run(own.address()?, args.nodes, jobs) => Err(failure),
            outcome = berth_ui::run(&own, &ui) => outcome,
        }
    };
    let outcome = tokio::select! {
        outcome = running => outcome,
        _ = asked => Ok(0),
    };
    cluster::end(dir, false)?;
    layout::remove_tree(dir).map_err(|e| Failure::file(dir, e))?;
    outcome
}
