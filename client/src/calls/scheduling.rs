//! Calls about queues and the learned policy.

use berth_proto::{rpc, v1};
use berth_types::{
    JobId, PolicyChange, PolicyExplanation, PolicyView, QueueChange, QueueView, Window,
};

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// All queues that have rules.
    pub async fn queues(&self) -> Result<Vec<QueueView>, Error> {
        let call = self.unary(rpc::QUEUES_LIST, v1::ListQueuesRequest {});
        Ok(Vec::try_from(call.await?)?)
    }

    /// Changes a queue's rules.
    pub async fn set_queue(&self, name: &str, change: &QueueChange) -> Result<String, Error> {
        let request = v1::SetQueueRequest::new(name, change);
        Ok(self.unary(rpc::QUEUES_SET, request).await?.text)
    }

    /// Drops a queue's rules.
    pub async fn delete_queue(&self, name: &str) -> Result<String, Error> {
        let request = v1::DeleteQueueRequest {
            name: name.to_owned(),
        };
        Ok(self.unary(rpc::QUEUES_DELETE, request).await?.text)
    }

    /// Reservations that are not over.
    pub async fn reservations(&self) -> Result<Vec<Window>, Error> {
        let call = self.unary(
            rpc::QUEUES_LIST_RESERVATIONS,
            v1::ListReservationsRequest {},
        );
        Ok(call
            .await?
            .reservations
            .into_iter()
            .map(Window::from)
            .collect())
    }

    /// Sets nodes aside, or changes the reservation of that name.
    pub async fn set_reservation(&self, window: &Window) -> Result<String, Error> {
        let request = v1::Reservation::from(window.clone());
        Ok(self.unary(rpc::QUEUES_SET_RESERVATION, request).await?.text)
    }

    /// Ends a reservation.
    pub async fn delete_reservation(&self, name: &str) -> Result<String, Error> {
        let request = v1::DeleteReservationRequest {
            name: name.to_owned(),
        };
        Ok(self
            .unary(rpc::QUEUES_DELETE_RESERVATION, request)
            .await?
            .text)
    }

    /// How much say the learned policy has.
    pub async fn policy(&self) -> Result<PolicyView, Error> {
        let call = self.unary(rpc::POLICIES_GET, v1::GetPolicyRequest {});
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
        Ok(self.unary(rpc::POLICIES_CHANGE, request).await?.text)
    }

    /// Hands in what the trainer's replays of the last week gave.
    pub async fn record_replay(&self, replay: berth_types::WeekReplay) -> Result<(), Error> {
        let request = v1::ChangePolicyRequest::from(replay);
        self.unary(rpc::POLICIES_CHANGE, request).await.map(drop)
    }

    /// Why the learned policy wants what it wants for a job.
    pub async fn explain_policy(&self, id: JobId) -> Result<PolicyExplanation, Error> {
        let request = v1::ExplainPolicyRequest { job: id.0 };
        let call = self.unary(rpc::POLICIES_EXPLAIN, request);
        Ok(call.await?.into())
    }
}
