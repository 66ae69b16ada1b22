//! `networkdb up --key-file FILE --peer HOST`: sets up a cluster with a key that was generated beforehand, so that
//! every host can run the same command.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use daemon::state::keys;
use daemon::state::private_file::write_private;
use futures_util::future::join_all;
use libnetwork::keys::rotation::{Ring, TokenFit};
use sha2::{Digest as _, Sha256};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::home::{GOSSIP_PORT, Home};
use super::token::JoinToken;

/// Longest wait for the address of a peer.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// The key of `--key-file`.
#[derive(Debug)]
pub(super) struct PreparedKey(Ring);

impl PreparedKey {
    /// Reads the key file. Refuses a key that belongs to another cluster than this host's.
    pub(super) fn read(home: &Home, path: &Path) -> Result<Self> {
        let key = Self(keys::read(path)?);
        // Accept the key with which this host was first set up, which is recognized by its stored hash. The host's own
        // key file is not enough for that, because it forgets a key after 16 rotations.
        let was_used = fs::read_to_string(Self::mark(home)).is_ok_and(|it| it == key.hash());
        if !was_used && home.has_keys() && home.read_keys()?.fit(&key.0) == TokenFit::Foreign {
            bail!(
                "this host is in a cluster with another key than that in {}: run `networkdb leave` first, or give the key of this cluster",
                path.display()
            );
        }
        Ok(key)
    }

    /// Returns the path of the file that remembers the key with which this host was set up.
    pub(super) fn mark(home: &Home) -> PathBuf {
        home.dir().join(keys::FIRST_KEY)
    }

    fn hash(&self) -> String {
        let hash = Sha256::digest(format!("networkdb first key\0{}", self.0.lines().concat()));
        hex::encode(hash)
    }

    /// Returns a token with the key and no members.
    pub(super) fn token(&self) -> JoinToken {
        JoinToken::of_ring(&self.0)
    }

    /// Stores the hash of this key, to remember that the host was set up with it. Does nothing if a hash is stored
    /// already.
    pub(super) fn remember(&self, home: &Home) -> Result<()> {
        let path = Self::mark(home);
        match path.exists() {
            true => Ok(()),
            false => write_private(&path, &self.hash()),
        }
    }
}

/// Adds the default gossip port to a peer without a port. Otherwise the agent would assume its own gossip port, which
/// is not the default if the default was in use on this host.
pub(super) fn with_port(peer: &str) -> String {
    match peer.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        Ok(ip) => SocketAddr::from((ip, GOSSIP_PORT)).to_string(),
        Err(_) if peer.contains(':') => peer.to_owned(),
        Err(_) => format!("{peer}:{GOSSIP_PORT}"),
    }
}

/// Returns one address for each peer that resolves now, IPv4 if possible. The agent retries the other peers later.
pub(super) async fn addresses(peers: &[String]) -> Vec<IpAddr> {
    let found = join_all(peers.iter().map(|it| look_up(it)))
        .await
        .into_iter();
    found
        .filter_map(|all| {
            all.into_iter()
                .filter(|it| !it.is_loopback())
                .min_by_key(IpAddr::is_ipv6)
        })
        .collect()
}

/// Resolves the name of a host.
pub(super) async fn look_up(host: &str) -> Vec<IpAddr> {
    let found = timeout(LOOKUP_MAX, lookup_host(with_port(host))).await;
    found
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.ip())
        .collect()
}
