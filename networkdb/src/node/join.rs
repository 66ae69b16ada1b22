//! Joins a cluster on request of a program.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::address::split_host;
use super::driver::Command;
use super::seeds::Seed;
use super::{Closed, Node};
use crate::engine::OWN_ADDRESS;

/// Failed attempt to join through one member.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct JoinFailure {
    /// Member as given by the caller.
    pub member: String,
    /// Address of the member, or `None` if it could not be resolved.
    pub addr: Option<SocketAddr>,
    /// Reason for the failure.
    pub reason: String,
}

impl JoinFailure {
    /// Returns true if the member is this node itself. The first node of a cluster may find only itself.
    #[must_use]
    pub fn is_own_address(&self) -> bool {
        self.reason == OWN_ADDRESS
    }
}

/// No member could be joined.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct JoinError {
    /// One failure per member, at least one.
    pub failures: Vec<JoinFailure>,
}

impl std::error::Error for JoinError {}

impl std::fmt::Display for JoinError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, failure) in self.failures.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{}: {}", failure.member, failure.reason)?;
        }
        Ok(())
    }
}

impl Node {
    /// Joins a cluster through the given members, each as `HOST[:PORT]`. Succeeds if at least one of them answers,
    /// other than this node itself. Returns when all attempts have ended. A member without a port is tried at this
    /// node's port first, and then at [`GOSSIP_PORT`](super::GOSSIP_PORT).
    ///
    /// If at least one member resolves, `members` replaces the list in [`NodeConfig::join`](super::NodeConfig::join),
    /// even if the join fails. A failed join changes nothing else.
    pub async fn join(&self, members: &[String]) -> Result<(), JoinError> {
        self.join_notifying(members, &Arc::default()).await
    }

    /// Joins like [`Node::join`], and notifies `answered` as soon as a member has answered.
    pub(crate) async fn join_notifying(
        &self,
        members: &[String],
        answered: &Arc<Notify>,
    ) -> Result<(), JoinError> {
        let mut attempts = JoinSet::new();
        let mut lookups = JoinSet::new();
        let mut found = Vec::new();
        let mut addrs = Vec::new();
        let mut failures = Vec::new();
        for (index, member) in members.iter().enumerate() {
            let db = self.clone();
            let seed = member.clone();
            let lookup = async move { (index, Seed::resolve(&db.host, &seed, db.own_port).await) };
            // Look up each name in its own task, so that a name server that does not answer cannot delay the other
            // members.
            match split_host(member).is_ok_and(|(host, _)| host.parse::<IpAddr>().is_err()) {
                true => drop(lookups.spawn(lookup)),
                false => found.push(lookup.await),
            }
        }
        loop {
            let count = addrs.len();
            for (index, seed) in std::mem::take(&mut found) {
                let db = self.clone();
                let member = members[index].clone();
                match seed {
                    Ok(seed) => {
                        addrs.extend(&seed.first);
                        let answered = Arc::clone(answered);
                        attempts.spawn(async move {
                            let joined = db.join_one(member, seed).await;
                            (index, joined.inspect(|()| answered.notify_one()))
                        });
                    }
                    Err(error) => {
                        let failure = JoinFailure {
                            member,
                            addr: None,
                            reason: error.to_string(),
                        };
                        failures.push((index, failure));
                    }
                }
            }
            if addrs.len() > count {
                self.seeds.send_replace(members.to_vec());
                // Each join attempt reports a closed node too.
                let (Ok(()) | Err(Closed)) = self.send(Command::SetBootstrap(addrs.clone())).await;
            }
            match lookups.join_next().await {
                Some(ended) => found.push(base::tasks::joined(ended).await),
                None => break,
            }
        }
        let mut joined = false;
        for (index, result) in attempts.join_all().await {
            match result {
                Ok(()) => joined = true,
                Err(failure) => failures.push((index, failure)),
            }
        }
        if joined {
            return Ok(());
        }
        failures.sort_by_key(|(index, _)| *index);
        Err(JoinError {
            failures: failures.into_iter().map(|(_, failure)| failure).collect(),
        })
    }

    /// Returns the addresses that [`Self::join`] tries first for a member.
    pub async fn resolve_member(&self, member: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(Seed::resolve(&self.host, member, self.own_port)
            .await?
            .first)
    }

    async fn join_one(&self, member: String, seed: Seed) -> Result<(), JoinFailure> {
        let Err(mut failure) = self.join_at(member.clone(), seed.first).await else {
            return Ok(());
        };
        match self.join_at(member, seed.second).await {
            Ok(()) => return Ok(()),
            Err(JoinFailure {
                addr: Some(addr),
                reason,
                ..
            }) if !failure.is_own_address() => {
                failure.reason = format!("{}; {addr}: {reason}", failure.reason);
            }
            Err(_) => {}
        }
        Err(failure)
    }

    async fn join_at(&self, member: String, addrs: Vec<SocketAddr>) -> Result<(), JoinFailure> {
        let mut failure = JoinFailure {
            member,
            addr: None,
            reason: Closed.to_string(),
        };
        for addr in addrs {
            match self.request(|to| Command::Join(addr, to)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(reason)) => failure.reason = reason,
                Err(Closed) => {}
            }
            failure.addr = Some(addr);
        }
        Err(failure)
    }
}
