//! Cluster endpoints: list peers, join and leave the cluster and its networks.

use std::net::{IpAddr, SocketAddr};

use networkdb::internal::Node;
use networkdb::{NetworkError, NetworkId};

use super::failure::Failure;
use super::params::Params;
use super::reply::Reply;
use crate::http::Problem;
use crate::v1::{attach, check_all_copied, check_detach};

/// Usage of `/join`.
pub(crate) const MEMBERS: &str = "members=ip1,ip2,...";
/// Usage of the endpoints that join and leave a network.
pub(crate) const NETWORK: &str = "nid=network_id";
/// Usage of `/networkpeers`.
pub(crate) const PEERS: &str = "nid=test";

/// Largest number of members in one `/join`.
const MEMBERS_MAX: usize = 1_024;

/// Handles `/join`.
pub(crate) async fn join(db: Node, params: Params) -> Result<Reply, Failure> {
    let members = members(params.text("members")?);
    if members.is_empty() || members.len() > MEMBERS_MAX {
        let count = members.len();
        return Err(Failure::new(format!(
            "/join error in the DB join members names {count} addresses, it must be 1 to {MEMBERS_MAX} of HOST[:PORT]"
        )));
    }
    let members: Vec<String> = members.into_iter().map(str::to_owned).collect();
    db.join(&members)
        .await
        .map(|()| Reply::done())
        .map_err(|error| Failure::join(&error))
}

/// Handles `/leave`.
pub(crate) async fn leave(db: Node, params: Params) -> Result<Reply, Failure> {
    let addrs = [db.advertised_addr(), db.gossip_addr()];
    if params.get("members").is_some() {
        let members = members(params.text("members")?);
        let is_self = |member: &&str| *member == db.id().as_str() || matches_addr(member, &addrs);
        if !members.iter().any(is_self) {
            return Err(Failure::new(format!(
                "a node can only take itself out of the cluster; this node is {} at {}, send the request to the other node",
                db.id(),
                addrs[0]
            )));
        }
    }
    let _leaving = check_all_copied(&db).await.map_err(|it| last_copy(&it))?;
    db.leave()
        .await
        .map(|()| Reply::done())
        .map_err(|error| Failure::new(error.to_string()))
}

/// Handles `/joinnetwork`.
pub(crate) async fn join_network(db: Node, params: Params) -> Result<Reply, Failure> {
    match attach(&db, &params.name("nid")?).await {
        Ok(()) | Err(NetworkError::Incomplete { .. }) => Ok(Reply::done()),
        Err(error) => Err(Failure::network(&error)),
    }
}

/// Handles `/leavenetwork`.
pub(crate) async fn leave_network(db: Node, params: Params) -> Result<Reply, Failure> {
    let network: NetworkId = params.name("nid")?;
    let checked = check_detach(&db, &network).await;
    let _leaving = checked.map_err(|it| last_copy(&it))?;
    db.leave_network(&network)
        .await
        .map(|()| Reply::done())
        .map_err(|error| Failure::network(&error))
}

fn last_copy(problem: &Problem) -> Failure {
    Failure::new(format!(
        "{problem}; attach another node first, or discard them with `networkdb table detach --force`"
    ))
}

/// Handles `/clusterpeers`.
pub(crate) async fn cluster_peers(db: Node, _: Params) -> Result<Reply, Failure> {
    Ok(Reply::peers(db.cluster_peers()))
}

/// Handles `/networkpeers`.
pub(crate) async fn network_peers(db: Node, params: Params) -> Result<Reply, Failure> {
    let network = params.name("nid")?;
    Ok(Reply::peers(db.peers(&network)))
}

/// Splits a comma-separated list of members.
fn members(list: &str) -> Vec<&str> {
    list.split(',')
        .map(str::trim)
        .filter(|member| !member.is_empty())
        .collect()
}

/// Returns true if a member is one of the addresses. The port is compared only if the member has one.
fn matches_addr(member: &str, addrs: &[SocketAddr]) -> bool {
    if let Ok(addr) = member.parse::<SocketAddr>() {
        return addrs.contains(&addr);
    }
    let bare = member
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(member);
    bare.parse::<IpAddr>()
        .is_ok_and(|ip| addrs.iter().any(|addr| addr.ip() == ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_split_at_commas() {
        assert_eq!(
            members("10.0.0.1, [::1]:7946,,host"),
            ["10.0.0.1", "[::1]:7946", "host"]
        );
        assert!(members(" ,").is_empty());
    }

    #[test]
    fn member_matches_an_address_with_or_without_port() {
        let addrs = ["10.0.0.1:7946", "[::1]:7946"].map(|addr| addr.parse().unwrap());
        for own in ["10.0.0.1", "10.0.0.1:7946", "::1", "[::1]", "[::1]:7946"] {
            assert!(matches_addr(own, &addrs), "{own}");
        }
        for other in ["10.0.0.2", "10.0.0.1:7947", "[::1]:1", "localhost", ""] {
            assert!(!matches_addr(other, &addrs), "{other}");
        }
    }
}
