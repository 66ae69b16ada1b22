//! Finds the container for which an engine requests an address, although the request names none.
//!
//! Docker locks a container while it starts it or connects it to a network, also while it waits for the address. So a
//! container that Docker describes during the request is not the asker. If only one other is left, that is the asker.
//! A wrong guess would give the clients of one container to another, so any doubt ends the search.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ipnet::IpNet;
use networkdb::NetworkId;
use tokio::time::timeout;

use super::{Attachment, Container, Network, Reconciler, RequestError};
use crate::controller::Endpoint;
use crate::store::leases::Asker;

/// Longest wait for the next answer of the engine. Another container may be locked for as long as its own start takes.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Time for which the last container must stay locked. Otherwise none of the listed containers is the asker.
const LOCKED_MIN: Duration = Duration::from_millis(20);

/// Limit on the containers that are examined at the same time.
const QUESTIONS_MAX: usize = 32;

impl Reconciler {
    /// Returns the container that waits for an address of `pool`, if it has freed one earlier.
    pub(super) async fn find_asker(&self, pool: IpNet, network: &NetworkId) -> Asker {
        let holders = self.0.controller.former_holders(network);
        // Two searches in one network would wait for each other's container.
        let alone = self.0.searches.try_lock(network.as_str());
        if holders.is_empty() || alone.is_none() {
            return Asker::Unknown;
        }
        let found = self.only_locked(pool, &holders).await;
        found.map_or(Asker::Unknown, Asker::Container)
    }

    /// Stores the name of the container of a reserved endpoint, so that its address returns even if it ends before the
    /// engine has reported it.
    #[doc(hidden)]
    pub async fn set_holder(&self, endpoint: &Endpoint, name: &str) -> Result<(), RequestError> {
        Ok(self.0.controller.set_holder(endpoint, name).await?)
    }

    async fn only_locked(&self, pool: IpNet, holders: &BTreeSet<String>) -> Option<String> {
        let engine = &*self.0.engine;
        let mut left = timeout(ANSWER_MAX, engine.list_containers()).await.ok()??;
        let networks = self.state().networks.clone();
        left.retain(|it| may_ask(it, pool, &networks));
        // The search ends when the holders are ruled out, so they are examined first.
        left.sort_by_key(|it| !holders.contains(&it.name));
        let mut unasked = Vec::from_iter(left.iter().map(|it| it.id.clone())).into_iter();
        let ask = |id: String| async move { engine.await_unlocked(&id).await.then_some(id) };
        let mut answers = FuturesUnordered::new();
        while left.first().is_some_and(|it| holders.contains(&it.name)) {
            let room = QUESTIONS_MAX - answers.len();
            answers.extend(unasked.by_ref().take(room).map(ask));
            if left.len() == 1 {
                let is_locked = timeout(LOCKED_MIN, answers.next()).await.is_err();
                return left.pop().filter(|_| is_locked).map(|it| it.name);
            }
            let id = timeout(ANSWER_MAX, answers.next()).await.ok()???;
            left.retain(|it| it.id != id);
        }
        None
    }
}

/// Returns true if the engine may be requesting an address of `pool` for a container. A running container may be being
/// connected, unless it has such an address.
fn may_ask(container: &Container, pool: IpNet, networks: &[Network]) -> bool {
    let is_elsewhere = |attachment: &Attachment| {
        let network = networks.iter().find(|it| attachment.is_in(it));
        network.is_some_and(|it| !it.is_ours || it.settings.pool().is_some_and(|it| it != pool))
    };
    let mut inside = container.attachments.iter().filter(|it| !is_elsewhere(it));
    match container.is_running {
        true => !inside.any(|it| it.address.is_some_and(|it| pool.contains(&it))),
        false => inside.next().is_some(),
    }
}
