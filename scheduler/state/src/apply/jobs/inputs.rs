//! Records the results of image imports, and the datasets that nodes have cached.

use std::sync::Arc;

use berth_types::job_inputs::{MAX_SOURCE_BYTES, MAX_STORED_DATASETS};
use berth_types::{FinalOutcome, ImageSource, InputUpdate, JobId};

use crate::apply::Rejection;
use crate::apply::attempts::tasks::NO_EXIT_CODE;
use crate::apply::transition::{Transition, truncate_reason};
use crate::records::environment_id_of;

impl Transition<'_> {
    pub(in crate::apply) fn record_input_update(
        &mut self,
        update: &InputUpdate,
    ) -> Result<(), Rejection> {
        match update {
            InputUpdate::Build(update) => self.update_build(update),
            InputUpdate::Imported { job, result } => {
                // Successive leaders may both have imported the image. The first result wins.
                if self.require_job(*job)?.spec.unpinned_image().is_none() {
                    return Ok(());
                }
                match result {
                    Ok(pinned) if ImageSource::parse(pinned).is_some() => {
                        self.pin_image(*job, pinned)
                    }
                    Ok(malformed) => self.fail_without_image(*job, malformed),
                    Err(reason) => self.fail_without_image(*job, reason),
                }
            }
            InputUpdate::Datasets { node, sources } => {
                let Some(node) = self.state.node_ids.get(node).copied() else {
                    return Ok(());
                };
                if sources.is_empty() {
                    self.state.datasets.remove(&node);
                } else {
                    let valid = sources
                        .iter()
                        .filter(|source| source.len() <= MAX_SOURCE_BYTES);
                    let kept = valid.take(MAX_STORED_DATASETS).cloned().collect();
                    self.state.datasets.insert(node, Arc::new(kept));
                }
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
            let environment_id = environment_id_of(spec);
            for group in &mut spec.groups {
                group.needs.environment_id = environment_id;
            }
        });
        if let Some(record) = self.state.job(job).cloned() {
            self.state.index_environment(&record);
        }
        self.state.importing.remove(&job);
        self.job_event("job.imported", job, "has its image");
        self.update_eligibility(job);
    }

    fn fail_without_image(&mut self, job: JobId, reason: &str) {
        let array = self.state.job(job).and_then(|job| job.spec.array.as_ref());
        let elements = array.map_or(0, |array| array.len());
        self.skip_elements(job, (0..elements).collect());
        let reason = truncate_reason(&format!("its image cannot be pulled: {reason}"));
        self.finish_job(job, FinalOutcome::Failed { code: NO_EXIT_CODE }, reason);
    }
}
