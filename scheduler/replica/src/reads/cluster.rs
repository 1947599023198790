//! Reads about nodes, queues, events and the cluster's other records.

use berth_api::{Request, Response};
use berth_state::query;
use berth_types::{ApiError, ErrorKind, MAX_PAGE_SIZE};

use super::{ReadSnapshot, page_size};
use crate::errors::no_such_node;

impl ReadSnapshot {
    pub(super) fn answer_cluster(&self, request: &Request) -> Response {
        match request {
            Request::ListNodes => Response::Nodes(
                self.state
                    .nodes
                    .values()
                    .map(|node| self.node_view(node))
                    .collect(),
            ),
            Request::GetNode { name } => match self.state.node_named(name) {
                Some(node) => Response::Nodes(vec![self.node_view(node)]),
                None => Response::Error(no_such_node(name)),
            },
            Request::Overview(request) => self.overview(request),
            Request::ListScripts { after } => {
                Response::Scripts(crate::secrets::scripts(&self.state, *after))
            }
            Request::Report { last_ms } => {
                Response::Report(query::goodput_report(&self.state, *last_ms, self.now_ms))
            }
            Request::ListCertificates => {
                Response::Certificates(self.state.certificates.views(self.state.time_ms))
            }
            Request::GetConfig => self.config(),
            Request::ListTeams => Response::Teams(query::team_views(&self.state, self.now_ms)),
            Request::GetTeamUsage { from_ms, to_ms } => Response::TeamUsage(query::team_usage(
                &self.state,
                *from_ms,
                *to_ms,
                self.now_ms,
            )),
            Request::ListWindows => {
                Response::Windows(query::node_reservations(&self.state, self.now_ms))
            }
            Request::ListQueues => {
                Response::Queues(query::queue_views(&self.state, self.state.time_ms))
            }
            Request::ListSecrets { user } => {
                Response::Secrets(crate::secrets::list(&self.state, user.as_deref()))
            }
            Request::ListServices => self.list_services(),
            Request::ListKeys { user } => {
                Response::Keys(self.state.api_keys_of(user).cloned().collect())
            }
            Request::FindPerson { name } => Response::Certificates(
                self.state
                    .certificates
                    .views_for_user(name, self.state.time_ms),
            ),
            Request::GetSubscription { user } => {
                let stored = self.state.outbox.users.get(user);
                Response::Subscription(stored.cloned().unwrap_or_default())
            }
            Request::ListMessages { after } => self.notifications_after(*after),
            Request::ListImports => Response::Imports(query::pending_imports(&self.state)),
            Request::ListUploads => Response::Uploads(query::referenced_uploads(&self.state)),
            Request::Events { since_seq, limit } => self.events(*since_seq, *limit),
            _ => {
                let text = "this call cannot be answered as a read";
                Response::Error(ApiError::new(
                    ErrorKind::Internal,
                    "NO_SUCH_READ",
                    text,
                    "report this",
                ))
            }
        }
    }

    fn list_services(&self) -> Response {
        let services = self.state.services.values().flatten();
        let jobs = services.filter_map(|id| self.state.job(*id));
        let jobs = jobs.map(|job| self.view_of(job)).collect();
        Response::Jobs { jobs, next: None }
    }

    fn notifications_after(&self, after: u64) -> Response {
        let later = self.state.outbox.waiting.range(after.saturating_add(1)..);
        let page = later.take(MAX_PAGE_SIZE as usize);
        Response::Messages(
            page.map(|(_, notification)| notification.as_ref().clone())
                .collect(),
        )
    }

    fn events(&self, since_seq: u64, limit: u32) -> Response {
        let oldest = self
            .state
            .events
            .front()
            .map_or(self.state.next_event, |event| event.seq);
        let skip = since_seq.saturating_sub(oldest) as usize;
        let events: Vec<_> = (skip..self.state.events.len())
            .map(|index| &self.state.events[index])
            .take(page_size(limit) as usize)
            .map(|event| event.as_ref().clone())
            .collect();
        let next_seq = events
            .last()
            .map_or(since_seq.max(oldest), |event| event.seq + 1);
        Response::Events { events, next_seq }
    }

    fn node_view(&self, node: &berth_state::Node) -> berth_types::NodeView {
        let isolation = self.agents.connected.get(&node.id);
        let mut view = query::node_view(
            &self.state,
            node,
            isolation.is_some(),
            &self.agents.telemetry,
        );
        view.isolation = isolation
            .map(|isolation| isolation.as_ref().clone())
            .unwrap_or_default();
        view
    }

    fn config(&self) -> Response {
        Response::Config {
            config: Box::new(query::site_config(&self.state)),
            revision: self.state.teams.revision,
        }
    }
}
