//! The router of a home. It passes packets from outside only for a flow that a host of its LAN has begun, or for forwarded ports.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

/// Time after which a silent flow of UDP is forgotten, and one of TCP.
const UDP_TIME: Duration = Duration::from_secs(30);
const TCP_TIME: Duration = Duration::from_secs(600);

/// The source that a router gives to packets.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::years) enum Translation {
    /// Its own address, with the port of the host unless another flow has that.
    KeepsPorts,
    /// Its own address, with a new port for each flow.
    RandomPorts,
    /// The hosts have public addresses, so it only filters.
    None,
}

/// The properties of a router.
#[derive(Clone, Copy, Debug)]
pub(in crate::years) struct Model {
    pub translation: Translation,
    /// It forwards the ports of the agent to the first host of its LAN. As Linux does, it also gives them to the flows of other hosts.
    pub forwards: bool,
    /// Packets from its LAN to its public address return into the LAN.
    pub has_hairpin: bool,
    /// Its line loses larger packets, without an error.
    pub mtu: usize,
}

/// A flow, as one side of the router sees it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Flow {
    pub is_tcp: bool,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

#[derive(Debug)]
pub(super) struct Router {
    pub model: Model,
    pub public: IpAddr,
    /// The outer source of each inner flow.
    outgoing: BTreeMap<Flow, SocketAddr>,
    /// The inner source of each outer flow, and the time of its last packet.
    incoming: BTreeMap<Flow, (SocketAddr, Instant)>,
}

impl Router {
    pub(super) fn new(model: Model, public: IpAddr) -> Self {
        Self {
            model,
            public,
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
        }
    }

    /// Returns the source that a packet from the LAN has outside.
    pub(super) fn leave(&mut self, flow: Flow, rng: &mut StdRng, now: Instant) -> SocketAddr {
        if let Some(local) = self.outgoing.get(&flow).copied()
            && self.find(Flow { local, ..flow }, now) == Some(flow.local)
        {
            return local;
        }
        let mut local = match self.model.translation {
            Translation::None => flow.local,
            Translation::KeepsPorts => (self.public, flow.local.port()).into(),
            Translation::RandomPorts => (self.public, rng.random_range(1_024..=u16::MAX)).into(),
        };
        // A flow that returns into the LAN must not find itself there.
        while local == flow.remote
            || self
                .incoming
                .get(&Flow { local, ..flow })
                .is_some_and(|it| is_fresh(flow, it.1, now))
        {
            local.set_port(rng.random_range(1_024..=u16::MAX));
        }
        self.remember(flow, local, now);
        local
    }

    /// Returns the destination that a packet from outside has in the LAN. `server` is the host that gets forwarded ports.
    pub(super) fn enter(
        &mut self,
        flow: Flow,
        server: Option<IpAddr>,
        now: Instant,
    ) -> Option<SocketAddr> {
        self.find(flow, now).or_else(|| {
            let local = SocketAddr::new(server?, flow.local.port());
            self.remember(Flow { local, ..flow }, flow.local, now);
            Some(local)
        })
    }

    /// Returns true if a flow of another host than the `server` has one of the forwarded `ports`.
    pub(super) fn misleads(&self, ports: &[u16], server: IpAddr, now: Instant) -> bool {
        self.incoming.iter().any(|(outer, (inner, last))| {
            ports.contains(&outer.local.port())
                && inner.ip() != server
                && is_fresh(*outer, *last, now)
        })
    }

    fn find(&mut self, outer: Flow, now: Instant) -> Option<SocketAddr> {
        let (inner, last) = self
            .incoming
            .get_mut(&outer)
            .filter(|it| is_fresh(outer, it.1, now))?;
        *last = now;
        Some(*inner)
    }

    fn remember(&mut self, inner: Flow, local: SocketAddr, now: Instant) {
        self.outgoing.insert(inner, local);
        self.incoming
            .insert(Flow { local, ..inner }, (inner.local, now));
    }
}

fn is_fresh(flow: Flow, last: Instant, now: Instant) -> bool {
    now < last + if flow.is_tcp { TCP_TIME } else { UDP_TIME }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn only_the_other_end_of_a_fresh_flow_gets_in() {
        let [inner, other, public, stranger] = [
            "192.168.1.2:5",
            "203.0.113.1:6",
            "198.51.100.1:5",
            "203.0.113.1:7",
        ]
        .map(|it| it.parse::<SocketAddr>().unwrap());
        let (mut rng, start) = (StdRng::seed_from_u64(1), crate::agent::now().into_std());
        for translation in [
            Translation::KeepsPorts,
            Translation::RandomPorts,
            Translation::None,
        ] {
            let model = Model {
                translation,
                forwards: false,
                has_hairpin: false,
                mtu: 1_500,
            };
            let mut router = Router::new(model, public.ip());
            let flow = |local, remote| Flow {
                is_tcp: false,
                local,
                remote,
            };
            let outer = router.leave(flow(inner, other), &mut rng, start);
            assert_eq!(outer == public, translation == Translation::KeepsPorts);
            assert_eq!(outer == inner, translation == Translation::None);
            assert_eq!(router.enter(flow(outer, stranger), None, start), None);
            assert_eq!(router.enter(flow(outer, other), None, start), Some(inner));
            assert_eq!(
                router.enter(flow(outer, other), None, start + UDP_TIME),
                None
            );
        }
    }
}
