//! The calls that the Kubernetes bridge makes.

use berth_proto::{rpc, v1};
use berth_types::pods::{PodQuery, PodReport, PodSync};
use berth_types::{JobId, JobSpec};

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Submits a job of pods.
    pub async fn submit_pods(&self, spec: &JobSpec) -> Result<JobId, Error> {
        let submit = async |key: uuid::Uuid| {
            let request = v1::SubmitRequest::new(key.as_u128(), spec);
            self.unary(rpc::PODS_SUBMIT, request).await
        };
        Ok(JobId(self.with_new_key(submit).await?.job))
    }

    /// Lists pod jobs and nodes.
    pub async fn list_pods(&self, query: PodQuery) -> Result<PodSync, Error> {
        let call = self.unary(rpc::PODS_LIST, v1::PodQuery::from(query));
        Ok(call.await?.try_into()?)
    }

    /// Reports the state observed in Kubernetes.
    pub async fn report_pods(&self, report: &PodReport) -> Result<(), Error> {
        let call = self.unary(rpc::PODS_REPORT, v1::PodReport::from(report));
        call.await.map(drop)
    }
}
