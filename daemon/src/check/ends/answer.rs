//! Points a flow at the containers to which its name really leads. Does no I/O.
//!
//! Several containers and a service can have one name. Only the source's name server knows which of them it returns.

use std::net::IpAddr;

use super::{Flow, is_called};
use crate::api::cluster::{Cluster, ClusterContainer};

impl<'a> Flow<'a> {
    /// Makes the owners of the `found` addresses the targets. Changes nothing if none of them has the name.
    pub(in crate::check) fn follow_answer(&mut self, cluster: &'a Cluster, found: &[IpAddr]) {
        if self.is_on_one_host {
            return;
        }
        let containers = cluster.containers.iter();
        let containers = containers.filter(|it| it.network == self.from.network);
        let is_found = |it: &&ClusterContainer| it.addresses.iter().any(|ip| found.contains(ip));
        let mut answered = Vec::from_iter(containers.filter(is_found));
        let is_meant = |it: &&ClusterContainer| self.to.contains(it) || is_called(it, &self.name);
        if self.service.is_some() && self.expected().iter().any(|it| found.contains(it)) {
            answered.retain(|it| self.vip().is_some() || !self.to.contains(it));
            self.beside = answered;
        } else if answered.iter().any(is_meant) {
            self.service = None;
            self.to = answered;
        }
    }

    /// Returns an address among `found` that no target has.
    pub(in crate::check) fn stranger(&self, found: &[IpAddr]) -> Option<IpAddr> {
        let is_known = |ip: &IpAddr| {
            let mut targets = self.to.iter().chain(&self.beside);
            self.vip() == Some(*ip) || targets.any(|it| it.addresses.contains(ip))
        };
        let mut strangers = found.iter().copied().filter(|it| !is_known(it));
        strangers.next().filter(|_| !self.is_on_one_host)
    }

    /// Returns a target that does not get the name, because it leads to other data.
    pub(in crate::check) fn withheld_from(&self) -> Option<&'a ClusterContainer> {
        let mut targets = self.to.iter().copied();
        targets.find(|it| it.withheld.contains(&self.name))
    }
}
