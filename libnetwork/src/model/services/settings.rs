//! The settings of a service, as commands [merge](crate::model::changes) and compare them.

use std::collections::{BTreeMap, BTreeSet};

use overlay_sync::model::record::PortConfig;

use super::record::{CHECK, NEAR, SCHEDULER};
use super::{PortRule, ServiceDefinition, host_port, host_port_text};
use crate::model::changes::{Difference, Mergeable, Set};
use crate::model::networks::Name;

/// Name of the setting with the virtual IP.
pub(crate) const VIP: &str = "VIP";

/// Name of the setting that says whether the service has a virtual IP.
pub(crate) const ENDPOINT_MODE: &str = "endpoint mode";

impl ServiceDefinition {
    /// Returns the changeable settings in which `after` differs from this service.
    #[must_use]
    pub fn differences(&self, after: &Self) -> Vec<Difference> {
        // Compare the ports one by one, because the same ports can be written as different ranges.
        let each_port = |it: &Self| BTreeSet::from_iter(it.ports.iter());
        let has_same_ports = self.ports == after.ports || each_port(self) == each_port(after);
        let ports = Difference::new("ports", self.ports.texts(), after.ports.texts());
        let scheduler = |it: &Self| [it.scheduler.unwrap_or_default().name()];
        let all = [
            ports.filter(|_| !has_same_ports),
            Difference::new("aliases", &self.aliases, &after.aliases),
            Difference::new(CHECK, &self.check, &after.check),
            Difference::new(SCHEDULER, scheduler(self), scheduler(after)),
            Difference::new(
                "follows labels",
                [self.is_from_labels],
                [after.is_from_labels],
            ),
        ];
        all.into_iter().flatten().collect()
    }
}

impl Mergeable for ServiceDefinition {
    fn settings(&self) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        for alias in &self.aliases {
            all.insert(alias_setting(alias), "present".to_owned());
        }
        for port in &self.ports.plain {
            let targets = all.entry(port_setting(port)).or_insert("target".to_owned());
            targets.push_str(format!(" {} {}", port.target_port, port.name).trim_end());
        }
        for rule in &self.ports.rules {
            let rules = all.entry(rule_setting(rule)).or_insert("rule".to_owned());
            rules.push_str(&format!(" {rule}"));
        }
        for (name, value) in [
            (SCHEDULER, self.scheduler.map(|it| it.name().to_owned())),
            (CHECK, self.check.as_ref().map(ToString::to_string)),
            (VIP, self.vip.map(|it| it.to_string())),
            (ENDPOINT_MODE, self.vip.map(|_| "vip".to_owned())),
        ] {
            all.extend(value.map(|it| (name.to_owned(), it)));
        }
        all
    }

    fn copy_setting(&mut self, name: &str, from: &Self) {
        copy_items(&mut self.ports.plain, &from.ports.plain, name, port_setting);
        copy_items(&mut self.ports.rules, &from.ports.rules, name, rule_setting);
        copy_items(&mut self.aliases, &from.aliases, name, alias_setting);
        match name {
            CHECK => {
                self.check.clone_from(&from.check);
                self.unknown.copy(CHECK, &from.unknown);
            }
            SCHEDULER => {
                self.scheduler = from.scheduler;
                self.unknown.copy(SCHEDULER, &from.unknown);
                self.unknown.copy(NEAR, &from.unknown);
            }
            VIP => self.vip = from.vip,
            ENDPOINT_MODE => self.vip = from.vip.and(self.vip.or(from.vip)),
            _ => {}
        }
    }

    fn is_implicit(&self) -> bool {
        self.is_from_labels
    }

    /// Returns true for a service that is defined by labels, because the labels would define the service again anyway.
    fn outlives_removal(&self) -> bool {
        self.is_from_labels
    }

    fn included(&mut self) -> &mut Option<Set> {
        &mut self.included
    }
}

/// Replaces the items of a list that belong to the setting `name` with those of another list.
fn copy_items<T: Clone>(to: &mut Vec<T>, from: &[T], name: &str, setting_of: fn(&T) -> String) {
    to.retain(|it| setting_of(it) != name);
    to.extend(from.iter().filter(|it| setting_of(it) == name).cloned());
}

fn port_setting(port: &PortConfig) -> String {
    format!("port {}", host_port_text(host_port(port)))
}

fn rule_setting(rule: &PortRule) -> String {
    format!("port {}", rule.host_ports())
}

fn alias_setting(alias: &Name) -> String {
    format!("alias {}", alias.as_str().to_ascii_lowercase())
}
