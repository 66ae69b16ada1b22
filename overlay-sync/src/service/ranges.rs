//! Long ranges of published ports. The data path represents a range by its first port, so that a range costs no more
//! than a single port.

use std::collections::BTreeMap;

use super::{DefinedService, Frontend, PortScope, PortScopes, Published, Target, VirtualService};
use crate::model::record::PortConfig;

/// Smallest length of a range that gets its own firewall rule. Rules for shorter ranges would be too many.
const PORTS_MIN: usize = 64;

impl DefinedService {
    /// Replaces each long range by its first port, and stores the last port in the scope of the first.
    pub(crate) fn fold_ranges(&mut self) {
        let key = |port: &PortConfig| (port.protocol, port.published_port);
        let scope = |port: &PortConfig| {
            let scope = self.scopes.get(&key(port)).filter(|it| it.can_fold());
            scope.filter(|_| port.published_port == port.target_port)
        };
        let continues = |one: &PortConfig, next: &PortConfig| {
            one.protocol == next.protocol
                && one.published_port.checked_add(1) == Some(next.published_port)
                && scope(one).is_some_and(|it| Some(it) == scope(next))
        };
        let mut ports = Vec::new();
        let mut scopes = BTreeMap::new();
        for run in self.ports.chunk_by(continues) {
            let last = run
                .last()
                .filter(|_| run.len() >= PORTS_MIN)
                .map(|it| it.published_port);
            for port in if last.is_some() { &run[..1] } else { run } {
                ports.push(port.clone());
                let held = self.scopes.get(&key(port)).cloned();
                scopes.extend(held.map(|it| (key(port), PortScope { last, ..it })));
            }
        }
        self.ports = ports;
        self.scopes = scopes;
    }
}

impl PortScope {
    /// Returns true if the port can be part of a range. It cannot if it needs a reserving socket, leaves addresses to
    /// another program, or is moving between networks.
    fn can_fold(&self) -> bool {
        self.is_unreserved && self.spared.is_empty() && !self.stands_by && !self.takes_over
    }
}

impl PortScopes {
    /// Returns all ports of the range that starts at `first`, or only `first` if it starts no range.
    pub(crate) fn ports_of(&self, first: &PortConfig) -> impl Iterator<Item = PortConfig> {
        let scope = self.defined.get(&(first.protocol, first.published_port));
        let further = (first.published_port..=scope.and_then(|it| it.last).unwrap_or(0)).skip(1);
        let further = further.map(|port| PortConfig {
            published_port: port,
            target_port: port,
            ..first.clone()
        });
        [first.clone()].into_iter().chain(further)
    }

    /// Expands a frontend that stands for a range into one frontend per port, each with its service.
    pub(crate) fn unfold(
        &self,
        frontend: Frontend,
        service: &VirtualService,
    ) -> Vec<(Frontend, VirtualService)> {
        let mut all = vec![(frontend, service.clone())];
        if let Frontend::Published(first) = frontend
            && let Some(last) = self
                .defined
                .get(&(first.protocol, first.port))
                .and_then(|it| it.last)
        {
            all.extend((first.port..=last).skip(1).map(|port| {
                let targets = service
                    .targets
                    .iter()
                    .map(|(it, weight)| (Target { port, ..*it }, *weight));
                let service = VirtualService {
                    targets: targets.collect(),
                    ..*service
                };
                (Frontend::Published(Published { port, ..first }), service)
            }));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::model::record::Protocol;

    /// Returns a service with the ports from 65,000 on. Each oddity makes one of them differ.
    fn service(oddities: &BTreeMap<u16, u8>) -> DefinedService {
        let mut service = DefinedService::default();
        for port in (65_000..=u16::MAX).filter(|it| oddities.get(it) != Some(&0)) {
            let mut config = PortConfig {
                name: String::new(),
                protocol: Protocol::Udp,
                target_port: port,
                published_port: port,
            };
            let mut scope = PortScope {
                is_unreserved: true,
                ..PortScope::default()
            };
            match oddities.get(&port) {
                Some(1) => config.target_port = 80,
                Some(2) => scope.subnets = ["10.0.0.0/8".parse().unwrap()].into(),
                Some(3) => scope.spared = [[127, 0, 0, 53].into()].into(),
                Some(_) => config.protocol = Protocol::Tcp,
                None => {}
            }
            service.scopes.insert((config.protocol, port), scope);
            service.ports.push(config);
        }
        service
    }

    proptest! {
        #[test]
        fn folded_service_has_the_same_ports_and_scopes(oddities in btree_map(65_000..=u16::MAX, 0..5_u8, 0..4)) {
            let whole = service(&oddities);
            let mut folded = service(&oddities);
            folded.fold_ranges();
            prop_assert!(folded.ports.len() <= 1 + oddities.len() * (PORTS_MIN + 1));
            let scopes = PortScopes { defined: folded.scopes, ..PortScopes::default() };
            let mut unfolded = DefinedService::default();
            for first in &folded.ports {
                let scope = PortScope { last: None, ..scopes.defined[&(first.protocol, first.published_port)].clone() };
                for port in scopes.ports_of(first) {
                    unfolded.scopes.insert((port.protocol, port.published_port), scope.clone());
                    unfolded.ports.push(port);
                }
            }
            prop_assert_eq!(unfolded, whole);
        }
    }
}
