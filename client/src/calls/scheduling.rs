//! Calls about queues and the learned policy.

use berth_proto::v1::policies_client::PoliciesClient;
use berth_proto::v1::queues_client::QueuesClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_types::{
    JobId, PolicyChange, PolicyExplanation, PolicyView, QueueChange, QueueView, Window,
};

use crate::client::Channel;
use crate::client::Client;
use crate::error::Error;

impl Client {
    /// All queues that have rules.
    pub async fn queues(&self) -> Result<Vec<QueueView>, Error> {
        let call = self.call(|c| async move { queues(c).list(v1::ListQueuesRequest {}).await });
        Ok(Vec::try_from(call.await?)?)
    }

    /// Changes a queue's rules.
    pub async fn set_queue(&self, name: &str, change: &QueueChange) -> Result<String, Error> {
        let request = v1::SetQueueRequest::new(name, change);
        let call = self.call(|c| {
            let request = request.clone();
            async move { queues(c).set(request).await }
        });
        Ok(call.await?.text)
    }

    /// Drops a queue's rules.
    pub async fn delete_queue(&self, name: &str) -> Result<String, Error> {
        let request = v1::DeleteQueueRequest {
            name: name.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { queues(c).delete(request).await }
        });
        Ok(call.await?.text)
    }

    /// Reservations that are not over.
    pub async fn reservations(&self) -> Result<Vec<Window>, Error> {
        let call = self.call(|c| async move {
            queues(c)
                .list_reservations(v1::ListReservationsRequest {})
                .await
        });
        Ok(call
            .await?
            .reservations
            .into_iter()
            .map(Window::from)
            .collect())
    }

    /// Sets nodes aside, or changes the reservation of that name.
    pub async fn set_reservation(&self, window: &Window) -> Result<String, Error> {
        let call = self.call(|c| {
            let request = v1::Reservation::from(window.clone());
            async move { queues(c).set_reservation(request).await }
        });
        Ok(call.await?.text)
    }

    /// Ends a reservation.
    pub async fn delete_reservation(&self, name: &str) -> Result<String, Error> {
        let call = self.call(|c| {
            let request = v1::DeleteReservationRequest {
                name: name.to_owned(),
            };
            async move { queues(c).delete_reservation(request).await }
        });
        Ok(call.await?.text)
    }

    /// How much say the learned policy has.
    pub async fn policy(&self) -> Result<PolicyView, Error> {
        let call = self.call(|c| async move { policies(c).get(v1::GetPolicyRequest {}).await });
        Ok(PolicyView::try_from(call.await?)?)
    }

    /// Changes how much say the learned policy has.
    pub async fn change_policy(
        &self,
        change: &PolicyChange,
        reason: &str,
        user: &str,
    ) -> Result<String, Error> {
        let request = v1::ChangePolicyRequest::new(change, reason, user);
        let call = self.call(|c| {
            let request = request.clone();
            async move { policies(c).change(request).await }
        });
        Ok(call.await?.text)
    }

    /// Why the learned policy wants what it wants for a job.
    pub async fn explain_policy(&self, id: JobId) -> Result<PolicyExplanation, Error> {
        let request = v1::ExplainPolicyRequest { job: id.0 };
        let call = self.call(|c| async move { policies(c).explain(request).await });
        Ok(call.await?.into())
    }
}

fn queues(channel: Channel) -> QueuesClient<Channel> {
    QueuesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn policies(channel: Channel) -> PoliciesClient<Channel> {
    PoliciesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}
