//! Probes the gossip ports of members over TCP, because the failure detector only uses UDP. This shows whether a silent
//! member is down, hangs, or is behind a firewall that blocks only one of the two protocols.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::OptionFuture;
use networkdb::internal::engine::MemberStatus;
use networkdb::internal::{Node, NodeTag};
use overlay_sync::relay::is_inner;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::findings::facts::{Callee, TcpAnswer, is_silent};

/// Timeout for each of the two steps of a probe: connecting, and waiting for the member to close the connection. Two
/// round trips are added to the timeout.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum number of updates between two probes of a member that answers.
const ROUND_MIN: usize = 5;

/// Largest number of concurrent connections.
const CONNECTIONS_MAX: usize = 8;

/// The last answers, and the running connections.
#[derive(Debug, Default)]
pub(crate) struct TcpProbes {
    answers: BTreeMap<Callee, TcpAnswer>,
    running: JoinSet<(Callee, TcpAnswer)>,
    calling: BTreeSet<Callee>,
    /// All members, ordered from the least to the most recently probed.
    turns: Vec<Callee>,
    /// All members, in the order in which the last update has listed them.
    members: Vec<Callee>,
    updates: usize,
}

impl TcpProbes {
    /// Probes all members that do not answer, and one of the answering members in rotation. Returns the latest answers.
    /// Calls `doubt` with each address to which the path has failed.
    ///
    /// Probes connect in the same way as the streams of the node `db`: from the advertised address, or through WireGuard.
    pub(super) fn update(
        &mut self,
        db: &Node,
        others: &[&MemberStatus],
        doubt: impl Fn(IpAddr),
    ) -> BTreeMap<Callee, TcpAnswer> {
        while let Some(ended) = self.running.try_join_next() {
            let (callee, answer) = ended.expect("a call is not aborted and does not panic");
            self.calling.remove(&callee);
            self.answers
                .extend(self.turns.contains(&callee).then_some((callee, answer)));
            if matches!(answer, TcpAnswer::Silent | TcpAnswer::AnswersOutside) {
                doubt(callee.addr.ip());
            }
        }
        let members = Vec::from_iter(others.iter().filter_map(|it| Callee::of(it)));
        if members != self.members {
            let all = BTreeSet::from_iter(members.iter().copied());
            self.answers.retain(|it, _| all.contains(it));
            self.turns.retain(|it| all.contains(it));
            let known: BTreeSet<Callee> = self.turns.iter().copied().collect();
            self.turns.extend(all.difference(&known));
            self.members = members;
        }
        let refusing = self.answers.iter().filter(|it| *it.1 != TcpAnswer::Answers);
        let silent = others
            .iter()
            .filter(|it| is_silent(it))
            .filter_map(|it| Callee::of(it));
        let silent: BTreeSet<Callee> = silent.chain(refusing.map(|it| *it.0)).collect();

        self.updates = (self.updates + 1) % ROUND_MIN;
        let mut is_other_called =
            self.updates >= self.turns.len() && self.answers.len() == self.turns.len();
        let waiting = self.turns.iter().filter(|it| !self.calling.contains(it));
        let chosen = waiting
            .filter(|it| silent.contains(it) || !std::mem::replace(&mut is_other_called, true));
        let free = CONNECTIONS_MAX.saturating_sub(self.calling.len());
        let chosen: Vec<Callee> = chosen.take(free).copied().collect();
        self.turns.retain(|it| !chosen.contains(it));
        for callee @ Callee { addr, tag } in chosen {
            self.turns.push(callee);
            self.calling.insert(callee);
            let member = others.iter().find(|it| Callee::of(it) == Some(callee));
            let db = db.clone();
            let round_trip = member.and_then(|it| it.round_trip);
            let limit = TIMEOUT * db.slowdown() + 2 * round_trip.unwrap_or_default();
            let is_missed = member.is_some_and(|it| is_silent(it)) && !is_inner(addr.ip());
            self.running.spawn(async move {
                let outside =
                    OptionFuture::from(is_missed.then(|| call_outside(&db, addr, tag, limit)));
                let (answer, outside) = tokio::join!(biased; call(&db, addr, limit), outside);
                let counts =
                    |it: &TcpAnswer| *it == TcpAnswer::Displaced || answer == TcpAnswer::Silent;
                (callee, outside.flatten().filter(counts).unwrap_or(answer))
            });
        }
        self.answers.clone()
    }
}

/// Connects to a member's address outside the tunnel, to find out whether another node now has that address.
async fn call_outside(
    db: &Node,
    addr: SocketAddr,
    member: NodeTag,
    limit: Duration,
) -> Option<TcpAnswer> {
    let opened = db.open_channel_outside(addr, Some(member));
    match timeout(limit, opened).await.ok()? {
        Ok(_) => Some(TcpAnswer::AnswersOutside),
        Err(error) => error.is_other_node().then_some(TcpAnswer::Displaced),
    }
}

async fn call(db: &Node, addr: SocketAddr, limit: Duration) -> TcpAnswer {
    let mut stream = match timeout(limit, db.connect_stream(addr)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            return TcpAnswer::Refuses;
        }
        Ok(Err(_)) | Err(_) => return TcpAnswer::Silent,
    };
    // A running node closes a connection that ends before its first message. If the node hangs, the kernel keeps the
    // connection open.
    let closed = async {
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    match timeout(limit, closed).await {
        Ok(_) => TcpAnswer::Answers,
        Err(_) => TcpAnswer::Hangs,
    }
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeConfig;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn node_answers_and_others_do_not() {
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.unwrap();
        assert_eq!(
            call(&db, db.gossip_addr(), TIMEOUT).await,
            TcpAnswer::Answers
        );
        let stats = db.stats().await.unwrap();
        assert_eq!((stats.refused_connections, stats.refused_seal), (0, 0));
        // Accepts nothing, like a stopped process.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        assert_eq!(call(&db, addr, TIMEOUT).await, TcpAnswer::Hangs);
        drop(listener);
        assert_eq!(call(&db, addr, TIMEOUT).await, TcpAnswer::Refuses);
    }
}
