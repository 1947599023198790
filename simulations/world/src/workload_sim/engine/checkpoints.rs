//! Evictions at a checkpoint: a job saves on request at once, or lets the request run out and saves on its own schedule.

use berth_state::command::Command;
use berth_types::{CheckpointRecord, JobId};

use super::{Event, Run, TwinError, job_id};
use crate::workload_sim::direct_log::index_of;

/// The time to save that masters give by default.
const SAVE_MS: u64 = 30_000;

impl Run<'_> {
    /// A job hears of its eviction. True if it stops now.
    pub(super) fn ask_to_save(&mut self, id: JobId, now_ms: u64, out: &mut Vec<Command>) -> bool {
        let Some(job) = self.lane.state.job(id).filter(|job| job.is_asked_to_save()) else {
            return true;
        };
        let (index, entry) = (index_of(id), &self.entries[index_of(id)]);
        if !self.insights.get(&id).is_some_and(|insight| insight.saves) {
            self.calendar.at(
                now_ms + SAVE_MS,
                Event::MissesRequest {
                    job: index,
                    starts: entry.starts,
                },
            );
            self.await_own_save(index, now_ms);
            return false;
        }
        let told = entry
            .behaviour
            .as_ref()
            .and_then(|behaviour| behaviour.told(now_ms));
        let record = CheckpointRecord {
            epoch: job.epoch,
            step: told.map_or(now_ms, |told| told.step),
            path: "/requested".to_owned(),
            bytes: 0,
            manifest_sha256: String::new(),
            save_ms: told.map_or(0, |told| told.save_ms),
        };
        out.push(Command::RecordCheckpoint {
            job: id,
            record,
            trains_on: false,
        });
        true
    }

    /// The log is to hear of a job's next checkpoint when it is complete, and not only before the next round.
    pub(super) fn await_own_save(&mut self, index: usize, now_ms: u64) {
        let entry = &self.entries[index];
        // A job that never ends must not keep the run going.
        let ending = entry
            .behaviour
            .as_ref()
            .filter(|behaviour| behaviour.due_ms().is_some());
        if let Some(told) = ending
            .and_then(|behaviour| behaviour.told(now_ms))
            .filter(|_| entry.attempt.is_some())
        {
            self.calendar.at(
                told.next_ms.max(now_ms + 1),
                Event::SavesByItself {
                    job: index,
                    starts: entry.starts,
                },
            );
        }
    }

    pub(super) fn on_own_save(&mut self, index: usize, now_ms: u64) -> Result<(), TwinError> {
        self.hear(now_ms)?;
        self.want_round(now_ms);
        self.await_own_save(index, now_ms);
        Ok(())
    }

    pub(super) fn withdraw_eviction(&mut self, index: usize, now_ms: u64) -> Result<(), TwinError> {
        let Some(job) = self
            .lane
            .state
            .job(job_id(index))
            .filter(|job| job.is_asked_to_save())
        else {
            return Ok(());
        };
        let command = Command::WithdrawEviction {
            job: job.id,
            epoch: job.epoch,
        };
        self.lane.commit(now_ms, vec![command])?;
        self.want_round(now_ms);
        Ok(())
    }
}
