//! The output of the script commands `show` and `ledger`.

use berth_state::Job;
use berth_types::{JobId, TaskPhase};

use super::LifecycleScript;
use crate::make::GIB;

impl LifecycleScript {
    /// Prints a finished job's final ledger, or an unfinished job's provisional one, in GPU-milliseconds.
    pub(super) fn show_ledger(&self, job: JobId) -> String {
        let account = self.state.accounts.get(&job).cloned().unwrap_or_default();
        let (provisional, _) = account.provisional(self.now_ms);
        let (ledger, unsaved) = match self.ledgers.get(&job) {
            Some(ledger) => (*ledger, 0),
            None if account.allocation.is_none() => (provisional, 0),
            None => (provisional, account.unsaved(self.now_ms)),
        };
        let gpu_ms = |milligpu_ms: u64| milligpu_ms as f64 / 1000.0;
        let mut out = format!("held {}:", gpu_ms(ledger.total()));
        for (class, time) in ledger.classes().filter(|(_, time)| *time > 0) {
            out += &format!(" {} {}", class.as_str(), gpu_ms(time));
        }
        if unsaved > 0 {
            out += &format!("; unsaved {}", gpu_ms(unsaved));
        }
        out + "\n"
    }

    fn show_job(&self, job: &Job) -> String {
        let mut out = format!("job {} {:?} epoch {}", job.id, job.state(), job.epoch);
        if let Some(array) = &job.array {
            out += &format!(
                " array {} to come, {} live, {} placed",
                array.uncreated, array.live, array.placed
            );
        }
        if let Some(hold) = &job.hold {
            out += &format!(" held ({:?})", hold.cause);
        }
        for after in &job.waits_for {
            out += &format!(" after {}:{}", after.job, after.when.name());
        }
        if job.not_before_ms > self.state.time_ms {
            out += &format!(" not before {}", job.not_before_ms);
        }
        if job.restarts > 0 {
            out += &format!(" restarts {}", job.restarts);
        }
        if let Some(attempt) = &job.attempt {
            let ended = |p| matches!(p, TaskPhase::Ended { .. });
            let live = attempt.tasks.iter().filter(|t| !ended(t.phase)).count();
            out += &format!(" tasks {live}/{}", attempt.tasks.len());
        }
        if let Some(step) = job.checkpoints.first().map(|c| c.step) {
            out += &format!(" newest checkpoint {step} of {}", job.checkpoints.len());
        }
        out.push('\n');
        for (key, copies) in self.state.copies_of(job.id) {
            let holders: Vec<&str> = copies
                .holders()
                .map(|n| self.state.nodes[&n].name())
                .collect();
            out += &format!("  {}@{} on {}\n", key.step, key.epoch, holders.join(" "));
        }
        out
    }

    /// Prints all jobs, nodes and queues. Milli-GPUs appear as `ALLOCATED` or `ALLOCATED+NOMINATED`.
    pub(super) fn show(&self) -> String {
        let mut out = format!("time {}\n", self.state.time_ms);
        for job in self.state.jobs.values() {
            out += &self.show_job(job);
        }
        let queue: Vec<String> = self
            .state
            .pending
            .iter()
            .map(|k| k.job.to_string())
            .collect();
        if !queue.is_empty() {
            out += &format!("queue {}\n", queue.join(" "));
        }
        for node in self.state.nodes.values() {
            let gpus: Vec<String> = node
                .gpus
                .iter()
                .map(|g| match g.reserved {
                    0 => g.milligpu.to_string(),
                    nominated => format!("{}+{nominated}", g.milligpu),
                })
                .collect();
            out += &format!(
                "node {} {:?} gpus {} cpu {} mem {} tasks {} ports {:?}\n",
                node.name(),
                node.state(),
                gpus.join(","),
                node.used_millicpu,
                node.used_mem_bytes / GIB,
                node.task_count(),
                node.ports.keys().collect::<Vec<_>>(),
            );
        }
        for (name, queue) in &self.state.queues {
            out += &format!("queue {name} holds {}", queue.used_milligpu);
            if queue.nominated_milligpu > 0 {
                out += &format!("+{}", queue.nominated_milligpu);
            }
            out += &format!(", had {} on average\n", queue.average_milligpu(self.now_ms));
        }
        let [completed, failed, cancelled, timed_out] = self.state.finished_by_class;
        out += &format!(
            "finished {completed} completed, {failed} failed, {cancelled} cancelled, {timed_out} timed out\n"
        );
        out
    }
}
