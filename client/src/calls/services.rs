//! Calls about services, their keys and their gateways.

use berth_api::GatewayReport;
use berth_proto::{rpc, v1};
use berth_types::{AccessKey, JobView, Routes};

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// All services that are not over.
    pub async fn services(&self) -> Result<Vec<JobView>, Error> {
        let call = self.unary(rpc::SERVICES_LIST, v1::ListServicesRequest {});
        let jobs = call.await?.jobs.into_iter().map(JobView::try_from);
        Ok(jobs.collect::<Result<_, _>>()?)
    }

    /// A gateway's counts, for where requests go.
    pub async fn route(&self, report: &GatewayReport) -> Result<Routes, Error> {
        let call = self.unary(rpc::SERVICES_ROUTE, v1::GatewayReport::from(report));
        Ok(call.await?.into())
    }

    /// Adds a key, or deletes it if it has no hash.
    pub async fn change_key(&self, key: &AccessKey) -> Result<(), Error> {
        let call = self.unary(rpc::SERVICES_CHANGE_KEY, v1::AccessKey::from(key));
        call.await.map(drop)
    }

    /// The keys of a user, without their hashes.
    pub async fn keys(&self, user: &str) -> Result<Vec<AccessKey>, Error> {
        let call = self.unary(
            rpc::SERVICES_LIST_KEYS,
            v1::ListKeysRequest {
                user: user.to_owned(),
            },
        );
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
