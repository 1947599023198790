//! Builders for the job specs that tests submit.

use berth_proto::v1;

/// Returns a single-worker job with minimal resources that runs `script` in a shell.
pub fn shell(name: &str, script: &str) -> v1::JobSpec {
    v1::JobSpec {
        name: name.to_owned(),
        user: "tests".to_owned(),
        queue: "default".to_owned(),
        groups: vec![v1::GroupSpec {
            name: "worker".to_owned(),
            command: vec!["/bin/sh".to_owned(), "-c".to_owned(), script.to_owned()],
            min_workers: 1,
            gang: Some(true),
            resources: Some(v1::Resources {
                millicpu: 100,
                ..Default::default()
            }),
            ..Default::default()
        }],
        grace_ms: Some(2_000),
        ..Default::default()
    }
}

/// Like [`shell`], for a Python script that can import the SDK.
pub fn python(name: &str, script: &str, args: &[String]) -> v1::JobSpec {
    let mut job = shell(name, "").with_sdk();
    job.groups[0].command = vec!["python3".to_owned(), "-c".to_owned(), script.to_owned()];
    job.groups[0].command.extend_from_slice(args);
    job
}

/// Chainable setters for a job spec.
pub trait JobSpecExt: Sized {
    /// Sets the gang size.
    fn workers(self, workers: u32) -> Self;
    /// Sets the number of whole GPUs per worker.
    fn gpus(self, gpus: u32) -> Self;
    fn in_queue(self, queue: &str) -> Self;
    fn on_lost_node(self, rule: v1::LostNodeRule) -> Self;
    /// Restricts the job to nodes with this label.
    fn on_nodes_with(self, label: &str, value: &str) -> Self;
    fn max_restarts(self, restarts: u32) -> Self;
    /// Makes the job an array with indices `0..elements`.
    fn array(self, elements: u32) -> Self;
    /// Adds a dependency on the successful completion of `job`.
    fn after(self, job: u64) -> Self;
    /// Puts this repository's Python SDK on the job's `PYTHONPATH`.
    fn with_sdk(self) -> Self;
}

impl JobSpecExt for v1::JobSpec {
    fn workers(mut self, workers: u32) -> Self {
        self.groups[0].min_workers = workers;
        self
    }

    fn gpus(mut self, gpus: u32) -> Self {
        let resources = self.groups[0].resources.get_or_insert_default();
        resources.milligpu = gpus * 1000;
        self
    }

    fn in_queue(mut self, queue: &str) -> Self {
        self.queue = queue.to_owned();
        self
    }

    fn on_lost_node(mut self, rule: v1::LostNodeRule) -> Self {
        self.restart.get_or_insert_default().on_lost_node = rule.into();
        self
    }

    fn on_nodes_with(mut self, label: &str, value: &str) -> Self {
        let labels = &mut self.groups[0].node_labels;
        labels.insert(label.to_owned(), value.to_owned());
        self
    }

    fn max_restarts(mut self, restarts: u32) -> Self {
        self.restart.get_or_insert_default().max_restarts = Some(restarts);
        self
    }

    fn array(mut self, elements: u32) -> Self {
        let range = v1::IndexRange {
            first: 0,
            last: elements.saturating_sub(1),
            step: 1,
        };
        self.array.get_or_insert_default().indices = vec![range];
        self
    }

    fn after(mut self, job: u64) -> Self {
        let when = v1::When::Ok.into();
        let starts = self.starts.get_or_insert_default();
        starts.after.push(v1::Dependency { job, when });
        self
    }

    fn with_sdk(mut self) -> Self {
        let sdk = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
        self.env.insert("PYTHONPATH".to_owned(), sdk.to_owned());
        self
    }
}
