//! Calls of those who watch a cluster, and about messages.

use berth_proto::{rpc, v1};
use berth_types::JobId;
use berth_types::notifications::Notify;

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Whom the masters take this client for.
    pub async fn caller(&self) -> Result<v1::Caller, Error> {
        self.unary(rpc::VIEWS_GET_CALLER, v1::GetCallerRequest {})
            .await
    }

    /// The cluster's GPUs, or those that have changed.
    pub async fn overview(&self, request: v1::GetOverviewRequest) -> Result<v1::Overview, Error> {
        self.unary(rpc::VIEWS_GET_OVERVIEW, request).await
    }

    /// How a job does over time.
    pub async fn curves(&self, job: JobId) -> Result<v1::JobCurves, Error> {
        let request = v1::GetCurvesRequest { job: job.0 };
        self.unary(rpc::VIEWS_GET_CURVES, request).await
    }

    /// A page of who held which GPU.
    pub async fn holdings(
        &self,
        request: v1::ListHoldingsRequest,
    ) -> Result<v1::ListHoldingsResponse, Error> {
        self.unary(rpc::VIEWS_LIST_HOLDINGS, request).await
    }

    /// Sets what a user is told of; returns a sentence for people.
    pub async fn subscribe(&self, user: &str, notify: Option<&Notify>) -> Result<String, Error> {
        let (user, notify) = (user.to_owned(), notify.map(Into::into));
        let call = self.unary(
            rpc::MESSAGES_SUBSCRIBE,
            v1::SubscribeRequest { user, notify },
        );
        Ok(call.await?.text)
    }

    /// What a user is told of, and how that goes.
    pub async fn subscription(&self, user: &str) -> Result<v1::Subscription, Error> {
        let request = v1::SubscriptionRequest {
            user: user.to_owned(),
        };
        self.unary(rpc::MESSAGES_GET_SUBSCRIPTION, request).await
    }

    /// Has a message sent to each of a user's addresses.
    pub async fn test_messages(&self, user: &str) -> Result<(), Error> {
        let request = v1::SubscriptionRequest {
            user: user.to_owned(),
        };
        self.unary(rpc::MESSAGES_TEST, request).await.map(drop)
    }
}
