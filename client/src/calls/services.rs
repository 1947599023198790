//! Calls about services, their keys and their gateways.

use berth_api::GatewayReport;
use berth_proto::v1::services_client::ServicesClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_types::{AccessKey, JobView, Routes};

use crate::client::Channel;
use crate::client::Client;
use crate::error::Error;

fn services(channel: Channel) -> ServicesClient<Channel> {
    ServicesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

impl Client {
    /// All services that are not over.
    pub async fn services(&self) -> Result<Vec<JobView>, Error> {
        let call = self.call(|c| async move { services(c).list(v1::ListServicesRequest {}).await });
        let jobs = call.await?.jobs.into_iter().map(JobView::try_from);
        Ok(jobs.collect::<Result<_, _>>()?)
    }

    /// A gateway's counts, for where requests go.
    pub async fn route(&self, report: &GatewayReport) -> Result<Routes, Error> {
        let call =
            self.call(|c| async move { services(c).route(v1::GatewayReport::from(report)).await });
        Ok(call.await?.into())
    }

    /// Adds a key, or deletes it if it has no hash.
    pub async fn change_key(&self, key: &AccessKey) -> Result<(), Error> {
        let call =
            self.call(|c| async move { services(c).change_key(v1::AccessKey::from(key)).await });
        call.await.map(drop)
    }

    /// The keys of a user, without their hashes.
    pub async fn keys(&self, user: &str) -> Result<Vec<AccessKey>, Error> {
        let call = self.call(|c| async move {
            services(c)
                .list_keys(v1::ListKeysRequest {
                    user: user.to_owned(),
                })
                .await
        });
        Ok(call.await?.keys.into_iter().map(Into::into).collect())
    }

    /// The job itself, or for a service the replica that people mean: a ready one, one that has run, or its last.
    pub async fn with_tasks(&self, job: JobView) -> Result<JobView, Error> {
        let Some(service) = &job.service else {
            return Ok(job);
        };
        let placed = service
            .replicas
            .iter()
            .find(|replica| !replica.address.is_empty());
        let meant = service.ready().next().or(placed).map(|replica| replica.job);
        match meant.or(service.last_replica) {
            Some(replica) => self.job(replica).await,
            None => Ok(job),
        }
    }
}
