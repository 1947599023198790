//! Calls of a bridge.

use berth_proto::v1::pods_client::PodsClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_types::pods::{PodQuery, PodReport, PodWork};
use berth_types::{JobId, JobSpec};

use crate::client::{Channel, Client};
use crate::error::Error;

fn pods(channel: Channel) -> PodsClient<Channel> {
    PodsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

impl Client {
    /// Submits a job of pods.
    pub async fn submit_pods(&self, spec: &JobSpec) -> Result<JobId, Error> {
        let submit = async |key: uuid::Uuid| {
            let request = &v1::SubmitRequest::new(key.as_u128(), spec);
            self.call(|c| async move { pods(c).submit(request.clone()).await })
                .await
        };
        Ok(JobId(self.with_new_key(submit).await?.job))
    }

    /// Jobs of pods, and nodes.
    pub async fn list_pods(&self, query: PodQuery) -> Result<PodWork, Error> {
        let call = self.call(|c| async move { pods(c).list(v1::PodQuery::from(query)).await });
        Ok(call.await?.try_into()?)
    }

    /// Tells what was seen in Kubernetes.
    pub async fn report_pods(&self, report: &PodReport) -> Result<(), Error> {
        let call = self.call(|c| async move { pods(c).report(v1::PodReport::from(report)).await });
        call.await.map(drop)
    }
}
