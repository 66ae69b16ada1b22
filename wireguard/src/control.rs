//! Answers the requests of the agent, in the text protocol at <https://www.wireguard.com/xplatform/>.
//!
//! The port is fixed, and there are no preshared keys. One key is added: `handshake=true` starts a handshake with a
//! peer. Requests and answers contain the private key: never log one.

use ipnet::IpNet;
use rustix::io::Errno;

use crate::peers::{Path, Peer, Peers, Wire};
use crate::routes::Key;

/// Performs a request, and returns the answer.
pub(crate) fn answer(request: &str, port: u16, peers: &mut Peers, wire: &mut impl Wire) -> String {
    let mut lines = request.lines().take_while(|it| !it.is_empty());
    let answer = match lines.next() {
        Some("get=1") => Some(get(port, peers)),
        Some("set=1") => set(lines, peers, wire).map(|()| String::new()),
        Some(_) | None => None,
    };
    answer.map_or_else(|| status(Err(Errno::INVAL)), |it| it + &status(Ok(())))
}

/// Returns the end of an answer.
pub(crate) fn status(result: Result<(), Errno>) -> String {
    format!("errno={}\n\n", result.err().map_or(0, Errno::raw_os_error))
}

fn get(port: u16, peers: &Peers) -> String {
    let secret = peers.secret().map(hex::encode);
    let mut lines = Vec::from_iter(secret.map(|it| format!("private_key={it}")));
    lines.push(format!("listen_port={port}"));
    let allowed = peers.routes.by_peer();
    for (key, peer) in &peers.all {
        lines.extend(settings(key, peer, allowed.get(key)));
        let handshake = peer.handshake.unwrap_or_default().as_secs();
        lines.push(format!("last_handshake_time_sec={handshake}"));
        let (_, sent, received, ..) = peer.tunn.stats();
        lines.push(format!("tx_bytes={sent}\nrx_bytes={received}"));
    }
    lines.join("\n") + "\n"
}

/// Returns the request that gives the same key and peers to another process, and lets it contact them.
pub(crate) fn restoring(peers: &Peers) -> String {
    let mut lines = vec!["set=1".to_owned()];
    lines.extend(
        peers
            .secret()
            .map(|it| format!("private_key={}", hex::encode(it))),
    );
    let allowed = peers.routes.by_peer();
    for (key, peer) in &peers.all {
        lines.extend(settings(key, peer, allowed.get(key)));
        lines.push("handshake=true".to_owned());
    }
    lines.join("\n") + "\n\n"
}

fn settings(key: &Key, peer: &Peer, allowed: Option<&Vec<IpNet>>) -> Vec<String> {
    let keepalive = peer.tunn.persistent_keepalive().unwrap_or(0);
    let mut lines = vec![format!("public_key={}", hex::encode(key))];
    lines.extend(peer.path.map(|it| format!("endpoint={}", it.endpoint)));
    lines.push(format!("persistent_keepalive_interval={keepalive}"));
    let nets = allowed.into_iter().flatten();
    lines.extend(nets.map(|it| format!("allowed_ip={it}")));
    lines
}

/// Applies lines in their order. Returns `None` at the first one that is wrong.
fn set<'a>(
    lines: impl Iterator<Item = &'a str>,
    peers: &mut Peers,
    wire: &mut impl Wire,
) -> Option<()> {
    peers.has_changed = true;
    let mut current = None;
    for line in lines {
        match (line.split_once('=')?, current) {
            (("private_key", value), _) => peers.set_secret(parse_key(value)?),
            (("public_key", value), _) => {
                peers.add(*current.insert(parse_key(value)?))?;
            }
            (("remove", "true"), Some(key)) => {
                peers.remove(&key);
                current = None;
            }
            (("endpoint", value), Some(key)) => {
                peers.add(key)?.path = Some(Path {
                    endpoint: value.parse().ok()?,
                    source: None,
                });
            }
            (("persistent_keepalive_interval", value), Some(key)) => {
                let seconds = value.parse().ok()?;
                peers.add(key)?.tunn.set_persistent_keepalive(Some(seconds));
            }
            (("replace_allowed_ips", "true"), Some(key)) => peers.routes.remove(&key),
            (("allowed_ip", value), Some(key)) => peers.routes.insert(value.parse().ok()?, key),
            (("handshake", "true"), Some(key)) => peers.initiate(&key, wire),
            _ => return None,
        }
    }
    Some(())
}

fn parse_key(text: &str) -> Option<Key> {
    hex::FromHex::from_hex(text).ok()
}
