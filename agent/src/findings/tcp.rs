//! Connects to the gossip ports of members, because the failure detector only uses UDP. This shows whether a silent member
//! is down, hangs, or is behind a firewall that blocks one of the two.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use networkdb::internal::node::MemberStatus;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::facts::is_silent;

/// Time for each of the two steps.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Smallest number of updates in which each member that answers is called once.
const ROUND_MIN: usize = 5;

/// Largest number of concurrent connections.
const CONNECTIONS_MAX: usize = 8;

/// Result of a connection to a gossip port.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TcpAnswer {
    /// The node has answered.
    Answers,
    /// The host has accepted the connection, but the node does nothing with it.
    Hangs,
    /// The host has refused the connection: no process listens.
    Refuses,
    /// Nothing has answered.
    Silent,
}

/// The last answers, and the running connections.
#[derive(Debug, Default)]
pub(super) struct TcpProbes {
    answers: BTreeMap<SocketAddr, TcpAnswer>,
    running: JoinSet<(SocketAddr, TcpAnswer)>,
    calling: BTreeSet<SocketAddr>,
    /// All members. The one that was called last is at the end.
    turns: Vec<SocketAddr>,
    updates: usize,
    /// The advertised address. The firewalls of other hosts may admit no other one.
    source: Option<IpAddr>,
}

impl TcpProbes {
    pub(super) fn new(source: IpAddr) -> Self {
        Self {
            source: Some(source),
            ..Self::default()
        }
    }

    /// Calls all members that do not answer, and one of the others in turn. Returns the last answers.
    pub(super) fn update(&mut self, others: &[&MemberStatus]) -> BTreeMap<SocketAddr, TcpAnswer> {
        while let Some(ended) = self.running.try_join_next() {
            let (addr, answer) = ended.expect("a call is not aborted and does not panic");
            self.calling.remove(&addr);
            self.answers.insert(addr, answer);
        }
        let is_silent = |member: &&&MemberStatus| {
            let answer = member.addr.and_then(|addr| self.answers.get(&addr));
            let is_refusing = answer.is_some_and(|answer| *answer != TcpAnswer::Answers);
            is_refusing || is_silent(member)
        };
        let silent = others.iter().filter(is_silent);
        let silent: BTreeSet<SocketAddr> = silent.filter_map(|member| member.addr).collect();
        let addrs: BTreeSet<SocketAddr> = others.iter().filter_map(|it| it.addr).collect();
        self.answers.retain(|addr, _| addrs.contains(addr));
        self.turns.retain(|addr| addrs.contains(addr));
        let known: BTreeSet<SocketAddr> = self.turns.iter().copied().collect();
        self.turns.extend(addrs.difference(&known));

        self.updates = (self.updates + 1) % ROUND_MIN;
        let mut is_other_called = self.updates >= addrs.len() && self.answers.len() == addrs.len();
        let waiting = self
            .turns
            .iter()
            .filter(|addr| !self.calling.contains(addr));
        let chosen = waiting
            .filter(|addr| silent.contains(addr) || !std::mem::replace(&mut is_other_called, true));
        let free = CONNECTIONS_MAX.saturating_sub(self.calling.len());
        let chosen: Vec<SocketAddr> = chosen.take(free).copied().collect();
        self.turns.retain(|addr| !chosen.contains(addr));
        for addr in chosen {
            self.turns.push(addr);
            self.calling.insert(addr);
            let source = self.source;
            self.running
                .spawn(async move { (addr, call(source, addr).await) });
        }
        self.answers.clone()
    }
}

async fn connect(source: Option<IpAddr>, addr: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Behind a NAT no interface has that address, and the route selects one.
    drop(source.map(|ip| socket.bind((ip, 0).into())));
    socket.connect(addr).await
}

async fn call(source: Option<IpAddr>, addr: SocketAddr) -> TcpAnswer {
    let mut stream = match timeout(TIMEOUT, connect(source, addr)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            return TcpAnswer::Refuses;
        }
        Ok(Err(_)) | Err(_) => return TcpAnswer::Silent,
    };
    // A node closes a connection that ends before its first message. The kernel alone does not.
    let closed = async {
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    match timeout(TIMEOUT, closed).await {
        Ok(_) => TcpAnswer::Answers,
        Err(_) => TcpAnswer::Hangs,
    }
}

#[cfg(test)]
mod tests {
    use networkdb::internal::node::{NetworkDb, NodeConfig};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn node_answers_and_others_do_not() {
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            ..NodeConfig::default()
        };
        let db = NetworkDb::start(config).await.unwrap();
        assert_eq!(call(None, db.gossip_addr()).await, TcpAnswer::Answers);
        let stats = db.stats().await.unwrap();
        assert_eq!((stats.refused_connections, stats.refused_seal), (0, 0));
        // Accepts nothing, like a stopped process.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        assert_eq!(call(None, addr).await, TcpAnswer::Hangs);
        drop(listener);
        assert_eq!(call(None, addr).await, TcpAnswer::Refuses);
    }
}
