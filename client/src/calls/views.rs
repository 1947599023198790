//! Calls of those who watch a cluster, and about messages.

use berth_proto::v1::messages_client::MessagesClient;
use berth_proto::v1::views_client::ViewsClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_types::JobId;
use berth_types::messages::Notify;

use crate::client::{Channel, Client};
use crate::error::Error;

fn views(channel: Channel) -> ViewsClient<Channel> {
    ViewsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

impl Client {
    /// Whom the masters take this client for.
    pub async fn caller(&self) -> Result<v1::Caller, Error> {
        let call = self.call(|c| async move { views(c).get_caller(v1::GetCallerRequest {}).await });
        call.await
    }

    /// The cluster's GPUs, or those that have changed.
    pub async fn overview(&self, request: v1::GetOverviewRequest) -> Result<v1::Overview, Error> {
        let call = self.call(|c| async move { views(c).get_overview(request).await });
        call.await
    }

    /// How a job does over time.
    pub async fn curves(&self, job: JobId) -> Result<v1::JobCurves, Error> {
        let request = v1::GetCurvesRequest { job: job.0 };
        let call = self.call(|c| async move { views(c).get_curves(request).await });
        call.await
    }

    /// A page of who held which GPU.
    pub async fn holdings(
        &self,
        request: v1::ListHoldingsRequest,
    ) -> Result<v1::ListHoldingsResponse, Error> {
        let call = self.call(|c| async move { views(c).list_holdings(request).await });
        call.await
    }

    /// Sets what a user is told of; returns a sentence for people.
    pub async fn subscribe(&self, user: &str, notify: Option<&Notify>) -> Result<String, Error> {
        let call = self.call(|c| {
            let (user, notify) = (user.to_owned(), notify.map(Into::into));
            async move {
                MessagesClient::new(c)
                    .subscribe(v1::SubscribeRequest { user, notify })
                    .await
            }
        });
        Ok(call.await?.text)
    }

    /// What a user is told of, and how that goes.
    pub async fn subscription(&self, user: &str) -> Result<v1::Subscription, Error> {
        let call = self.call(|c| {
            let request = v1::SubscriptionRequest {
                user: user.to_owned(),
            };
            async move { MessagesClient::new(c).get_subscription(request).await }
        });
        call.await
    }

    /// Has a message sent to each of a user's addresses.
    pub async fn test_messages(&self, user: &str) -> Result<(), Error> {
        let call = self.call(|c| {
            let request = v1::SubscriptionRequest {
                user: user.to_owned(),
            };
            async move { MessagesClient::new(c).test(request).await }
        });
        call.await.map(drop)
    }
}
