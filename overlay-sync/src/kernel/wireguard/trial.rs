//! Tests the tunnels to some peers, whether or not a network uses them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use base::tasks::now;
use tokio::time::{interval, timeout};

use super::WireGuard;
use super::pings::{Echo, Pinger};
use crate::relay::paths::{Path, Route};

/// Interval between two pings of a peer.
const PERIOD: Duration = Duration::from_millis(250);

/// Longest wait for the answers. WireGuard repeats a lost handshake after 5 s.
const ANSWER_MAX: Duration = Duration::from_secs(8);

impl WireGuard {
    /// Pings some tunnel addresses through the device. Returns those that neither answer nor have a working path
    /// through a relay.
    pub async fn silent_peers(&self, mut peers: BTreeSet<IpAddr>) -> io::Result<BTreeSet<IpAddr>> {
        let Some(first) = peers.first() else {
            return Ok(peers);
        };
        let namespace = self.namespace().map_err(io::Error::other)?;
        let pinger = Pinger::open(&namespace, first.is_ipv6(), now().into_std())?.apart();
        let pinged = timeout(ANSWER_MAX, self.ping_all(&pinger, &mut peers)).await;
        pinged.unwrap_or(Ok(())).map(|()| peers)
    }

    /// Removes each peer as soon as it is reached.
    async fn ping_all(&self, pinger: &Pinger, peers: &mut BTreeSet<IpAddr>) -> io::Result<()> {
        let mut tick = interval(PERIOD);
        while !peers.is_empty() {
            tokio::select! {
                biased;
                _ = tick.tick() => {
                    let paths = self.0.chosen.borrow();
                    peers.retain(|it| !paths.get(it).is_some_and(is_relayed));
                    // A ping that cannot be sent counts as lost.
                    peers.iter().for_each(|it| drop(pinger.send(*it, now().into_std())));
                }
                received = pinger.receive() => {
                    if let (from, Echo::Reply(_)) = received? {
                        peers.remove(&from);
                    }
                }
            }
        }
        Ok(())
    }
}

fn is_relayed(path: &Path) -> bool {
    path.route != Route::Direct && path.works == Some(true)
}
