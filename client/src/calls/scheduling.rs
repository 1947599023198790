//! Calls about queues, teams and the learned policy.

use berth_proto::{rpc, v1};
use berth_types::{
    JobId, PolicyChange, PolicyExplanation, PolicyView, QueueChange, QueueView, SiteConfig,
    TeamUsage, TeamView, Window,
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

    /// All queues, teams and QOS, and their revision.
    pub async fn config(&self) -> Result<(SiteConfig, u64), Error> {
        let answer = self
            .unary(rpc::QUEUES_GET_CONFIG, v1::GetConfigRequest {})
            .await?;
        Ok((
            answer.config.unwrap_or_default().try_into()?,
            answer.revision,
        ))
    }

    /// Replaces all of them. With a revision, it fails with `CONFIG_CHANGED` if somebody else has changed them since.
    pub async fn apply_config(
        &self,
        config: SiteConfig,
        revision: Option<u64>,
    ) -> Result<String, Error> {
        let config = Some(config.into());
        let request = v1::ApplyConfigRequest { config, revision };
        Ok(self.unary(rpc::QUEUES_APPLY_CONFIG, request).await?.text)
    }

    /// How the teams stand, by name.
    pub async fn teams(&self) -> Result<Vec<TeamView>, Error> {
        let call = self.unary(rpc::QUEUES_LIST_TEAMS, v1::ListTeamsRequest {});
        Ok(call.await?.teams.into_iter().map(Into::into).collect())
    }

    /// Allocated time by team and user; up to now without an end.
    pub async fn team_usage(&self, from_ms: u64, to_ms: Option<u64>) -> Result<TeamUsage, Error> {
        let request = v1::GetTeamUsageRequest { from_ms, to_ms };
        Ok(self
            .unary(rpc::QUEUES_GET_TEAM_USAGE, request)
            .await?
            .into())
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
        if window.repeat_ms > 0 {
            // Masters that would drop the field refuse this call.
            self.teams().await?;
        }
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
