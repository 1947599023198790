//! Reads about nodes, queues, events and the cluster's other records.

use berth_api::{Request, Response};
use berth_state::{Node, query};
use berth_types::{ApiError, ErrorKind, MAX_PAGE_SIZE, NodeView};

use super::{ReadSnapshot, page_size};
use crate::errors::no_such_node;
use crate::secrets;

impl ReadSnapshot {
    pub(super) fn answer_cluster(&self, request: &Request) -> Response {
        let state = &self.state;
        match request {
            Request::ListNodes => {
                let views = state.nodes.values().map(|node| self.node_view(node));
                Response::Nodes(views.collect())
            }
            Request::GetNode { name } => match state.node_named(name) {
                Some(node) => Response::Nodes(vec![self.node_view(node)]),
                None => Response::Error(no_such_node(name)),
            },
            Request::Overview(request) => self.overview(request),
            Request::ListScripts { after } => Response::Scripts(secrets::scripts(state, *after)),
            Request::Report { last_ms } => {
                Response::Report(query::goodput_report(state, *last_ms, self.now_ms))
            }
            Request::ListCertificates => {
                Response::Certificates(state.certificates.views(state.time_ms))
            }
            Request::GetConfig => self.config(),
            Request::ListTeams => Response::Teams(query::team_views(state, self.now_ms)),
            Request::GetTeamUsage { from_ms, to_ms } => {
                Response::TeamUsage(query::team_usage(state, *from_ms, *to_ms, self.now_ms))
            }
            Request::ListWindows => Response::Windows(query::node_reservations(state, self.now_ms)),
            Request::ListQueues => Response::Queues(query::queue_views(state, state.time_ms)),
            Request::ListSecrets { user } => {
                Response::Secrets(secrets::list(state, user.as_deref()))
            }
            Request::ListServices => self.list_services(),
            Request::ListKeys { user } => {
                Response::Keys(state.api_keys_of(user).cloned().collect())
            }
            Request::FindPerson { name } => {
                Response::Certificates(state.certificates.views_for_user(name, state.time_ms))
            }
            Request::GetSubscription { user } => {
                Response::Subscription(state.outbox.users.get(user).cloned().unwrap_or_default())
            }
            Request::ListMessages { after } => self.notifications_after(*after),
            Request::ListImports => Response::Imports(query::pending_imports(state)),
            Request::ListUploads => Response::Uploads(query::referenced_uploads(state)),
            Request::Events { since_seq, limit } => self.events(*since_seq, *limit),
            _ => Response::Error(ApiError::new(
                ErrorKind::Internal,
                "NO_SUCH_READ",
                "this call cannot be answered as a read",
                "report this",
            )),
        }
    }

    fn list_services(&self) -> Response {
        let services = self.state.services.values().flatten();
        let jobs = services.filter_map(|id| self.state.job(*id));
        let jobs = jobs.map(|job| self.view_of(job)).collect();
        Response::Jobs { jobs, next: None }
    }

    fn notifications_after(&self, after: u64) -> Response {
        let later = self.state.outbox.unsent.range(after.saturating_add(1)..);
        let page = later.take(MAX_PAGE_SIZE as usize);
        Response::Messages(
            page.map(|(_, notification)| notification.as_ref().clone())
                .collect(),
        )
    }

    fn events(&self, since_seq: u64, limit: u32) -> Response {
        // Only recent events are kept, so a client that is too far behind continues at the oldest.
        let log = &self.state.events;
        let oldest = log.front().map_or(self.state.next_event, |event| event.seq);
        let skip = since_seq.saturating_sub(oldest) as usize;
        let events: Vec<_> = (skip..log.len())
            .take(page_size(limit) as usize)
            .map(|index| log[index].as_ref().clone())
            .collect();
        let next_seq = events
            .last()
            .map_or(since_seq.max(oldest), |event| event.seq + 1);
        Response::Events { events, next_seq }
    }

    fn node_view(&self, node: &Node) -> NodeView {
        // `connected` maps each connected node to the task isolation that its agent provides.
        let isolation = self.agents.connected.get(&node.id);
        let is_connected = isolation.is_some();
        let mut view = query::node_view(&self.state, node, is_connected, &self.agents.telemetry);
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
