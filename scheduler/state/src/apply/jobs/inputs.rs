//! Images that jobs wait for, and datasets that nodes have.

use std::sync::Arc;

use berth_types::job_inputs::{MAX_SOURCE_BYTES, MAX_STORED_DATASETS};
use berth_types::{ImageSource, JobId, Outcome, SupplyNote};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};

impl Transition<'_> {
    pub(in crate::apply) fn record_supply(&mut self, note: &SupplyNote) -> Result<(), Rejection> {
        match note {
            SupplyNote::Imported { job, result } => {
                // Two leaders may each have had it imported. The first counts.
                if self.known_job(*job)?.spec.awaited_image().is_some() {
                    match result {
                        Ok(pinned) if ImageSource::parse(pinned).is_some() => {
                            self.pin_image(*job, pinned)
                        }
                        Ok(why) | Err(why) => self.fail_without_image(*job, why),
                    }
                }
            }
            SupplyNote::Datasets { node, sources } => {
                let Some(node) = self.state.node_ids.get(node).copied() else {
                    return Ok(());
                };
                let kept = sources
                    .iter()
                    .filter(|source| source.len() <= MAX_SOURCE_BYTES);
                let kept = Arc::new(kept.take(MAX_STORED_DATASETS).cloned().collect());
                match sources.is_empty() {
                    true => self.state.datasets.remove(&node),
                    false => self.state.datasets.insert(node, kept),
                };
            }
        }
        Ok(())
    }

    fn pin_image(&mut self, job: JobId, pinned: &str) {
        self.amend_spec(job, |spec| {
            let setup = spec.setup.as_mut().map(Arc::make_mut);
            if let Some(image) = setup.and_then(|setup| setup.image.as_mut()) {
                pinned.clone_into(&mut image.pinned);
            }
        });
        self.state.importing.remove(&job);
        self.job_event("job.imported", job, "has its image");
        self.consider(job);
    }

    fn fail_without_image(&mut self, job: JobId, why: &str) {
        let array = self
            .state
            .jobs
            .get(&job)
            .and_then(|job| job.spec.array.as_ref());
        let elements = array.map_or(0, |array| array.len());
        self.skip(job, (0..elements).collect());
        self.finish(
            job,
            Outcome::Failed { code: -1 },
            short(&format!("its image cannot be pulled: {why}")),
        );
    }
}
