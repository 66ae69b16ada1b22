//! The membership of a container in services, and the labels that request it.

use std::collections::BTreeMap;

use overlay_sync::model::record::{PortConfig, Protocol};
use overlay_sync::service::PortLimits;
use serde::{Deserialize, Serialize};

use super::access::{ALLOW, IDENTITY, resembles};
use super::{Check, PortRule, Ports, Selection, excerpt, rules};
use crate::model::networks::Name;

/// Prefix of the container labels that networkdb reads.
pub(crate) const LABEL_PREFIX: &str = "networkdb.";

/// Limit on the services of a container.
const SERVICES_MAX: usize = 16;

/// Prefix of a port name that encodes a setting; see [`Labels::for_record`]. No DNS name starts with this character.
const SETTING: char = '=';

/// Replaces `publish` in the label of a container that may not open ports. The label then only limits the ports that
/// lead to the container.
pub(crate) const UNPUBLISHED: &str = "=publish";

/// A container's membership in a service.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Member {
    pub(crate) service: Name,
    /// False while the engine is starting, pausing or stopping the container, or considers the container unhealthy.
    pub(crate) is_ready: bool,
    /// The settings in the container's labels. They define the service if it does not exist yet. `None` if a command
    /// has added the container to the service.
    pub(crate) labels: Option<Labels>,
    /// True if the CNI plugin has created the endpoint, but the service labels come from containers that an engine runs
    /// in the endpoint's namespace. The membership ends when those containers are gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_of_group: bool,
    /// True for a swarm task without labels. Every task is put into a service, so such a container may not be a server
    /// at all.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_implicit: bool,
}

/// Settings in the labels of a container.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Labels {
    pub(crate) ports: Vec<PortConfig>,
    /// Replaces the check of the service for this container.
    pub(crate) check: Option<Check>,
    /// Further names of the service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) aliases: Vec<Name>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) port_rules: Vec<PortRule>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scheduler: Option<Selection>,
    /// The ports of a label that opens none here, but still limits the ports that lead to the container. The list is
    /// empty if the label cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unpublished: Option<Vec<PortRule>>,
    /// The container's other services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) further: Vec<(Name, Self)>,
}

impl Member {
    /// Creates a membership that was requested by a command, or by the labels of the endpoint's own container.
    pub(crate) fn new(service: Name, labels: Option<Labels>, is_ready: bool) -> Self {
        Self {
            service,
            is_ready,
            labels,
            is_of_group: false,
            is_implicit: false,
        }
    }

    /// Returns all of the container's services, each with its labels.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&Name, Option<&Labels>)> {
        let further = self.labels.iter().flat_map(|it| &it.further);
        [(&self.service, self.labels.as_ref())]
            .into_iter()
            .chain(further.map(|(name, it)| (name, Some(it))))
    }
}

impl Labels {
    pub(crate) fn all_ports(&self) -> Ports {
        let plain = self.ports.clone();
        let rules = self.port_rules.clone();
        Ports { plain, rules }
    }

    pub(crate) fn set_ports(&mut self, ports: Ports) {
        self.ports = ports.plain;
        self.port_rules = ports.rules;
    }

    /// Keeps the label from opening its ports.
    pub(crate) fn unpublish(&mut self) {
        let rules = Some(self.all_ports().to_rules()).filter(|it| !it.is_empty());
        self.unpublished = self.unpublished.take().or(rules);
        self.set_ports(Ports::default());
    }

    /// Returns the limits for the published ports that lead to the container, or `None` if all do. The ports of a
    /// service that a command has defined are limited only by a label with an address.
    pub(crate) fn limits(&self, is_from_labels: bool) -> Option<PortLimits> {
        let own = || Some(self.all_ports().to_rules()).filter(|it| !it.is_empty());
        let rules = self.unpublished.clone().or_else(own)?;
        let is_limit =
            is_from_labels || rules.is_empty() || rules.iter().any(PortRule::has_address);
        is_limit.then(|| rules::limits(rules))
    }

    /// Returns the ports and the scheduler for the record of an endpoint. Docker's format has only ports, so port rules
    /// and the scheduler are encoded as the names of unpublished ports.
    pub(crate) fn for_record(&self) -> Vec<PortConfig> {
        let rules = self.port_rules.iter();
        let rules = rules.map(|it| format!("{SETTING}{}", it.stored()));
        let settings = rules.chain(self.scheduler.map(|it| format!("{SETTING}{}", it.name())));
        let settings = settings.map(|name| PortConfig {
            name,
            protocol: Protocol::Tcp,
            target_port: 0,
            published_port: 0,
        });
        self.ports.iter().cloned().chain(settings).collect()
    }

    /// Reverses [`Labels::for_record`].
    pub(crate) fn of_record(ports: Vec<PortConfig>) -> Self {
        let mut labels = Self::default();
        for port in ports {
            let Some(setting) = port.name.strip_prefix(SETTING) else {
                labels.ports.push(port);
                continue;
            };
            labels.port_rules.extend(setting.parse().ok());
            labels.scheduler = setting.parse().ok().or(labels.scheduler);
        }
        labels
    }
}

/// Reads the labels of a container. Returns the container's first service, if there is one, and an error for each label
/// that has no effect.
pub(crate) fn read_labels(all: &BTreeMap<String, String>) -> (Option<(Name, Labels)>, Vec<String>) {
    let own = all
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(LABEL_PREFIX)?, unquoted(value))));
    let names = own
        .clone()
        .find(|(key, _)| *key == "service")
        .map(|(_, value)| parse_names(value));
    let valid = names.iter().flatten().flatten();
    let mut services: Vec<(Name, Labels)> =
        valid.map(|it| (it.clone(), Labels::default())).collect();
    let mut failed = Vec::new();
    let errors = own.filter_map(|(key, value)| {
        let error = match (key, &names) {
            ("service", Some(Err(error))) => error.clone(),
            ("service", _) => return None,
            _ => read_label((key, value), names.is_some(), &mut services).err()?,
        };
        failed.push((key, value));
        Some(format!(
            "label {:?} has no effect: {error}",
            excerpt(&format!("{LABEL_PREFIX}{key}"))
        ))
    });
    let mut errors = Vec::from_iter(errors);
    for (key, value) in all {
        if is_own_label(key) && !key.starts_with(LABEL_PREFIX) {
            failed.push((&key[LABEL_PREFIX.len()..], value));
            let key = excerpt(key);
            errors.push(format!(
                "label {key:?} has no effect: write it in lower case"
            ));
        }
    }
    if !services.is_empty() && failed.into_iter().any(could_limit_ports) {
        errors.push("so no published port leads to it".to_owned());
        for (_, labels) in &mut services {
            labels.unpublished = Some(Vec::new());
        }
    }
    let mut services = services.into_iter();
    let first = services.next().map(|(name, labels)| {
        (
            name,
            Labels {
                further: services.collect(),
                ..labels
            },
        )
    });
    (first, errors)
}

/// Returns true if a label without effect may have been meant to keep a port private. `key` lacks our prefix.
fn could_limit_ports((key, value): (&str, &str)) -> bool {
    let is_for_ports = ["publish", UNPUBLISHED, "port"].map(|it| resembles(key, it));
    is_for_ports.contains(&true) && value.contains([':', '.', '='])
}

/// Returns true if a label has our prefix, in upper or lower case.
#[must_use]
pub fn is_own_label(key: &str) -> bool {
    key.get(..LABEL_PREFIX.len())
        .is_some_and(|it| it.eq_ignore_ascii_case(LABEL_PREFIX))
}

/// Returns true if a label has an effect only on a container.
#[must_use]
pub fn is_for_containers(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let setting = key
        .strip_prefix(LABEL_PREFIX)
        .and_then(|it| it.split('.').next());
    matches!(
        setting,
        Some("service" | "publish" | "check" | "scheduler" | "allow" | "identity")
    )
}

/// Removes the quotes around a value. Compose leaves such quotes in place if the labels are written as a list.
pub(super) fn unquoted(value: &str) -> &str {
    let without = |quote| value.trim().strip_prefix(quote)?.strip_suffix(quote);
    without('"').or(without('\'')).unwrap_or(value)
}

/// Parses names with commas between them.
fn parse_names(text: &str) -> Result<Vec<Name>, String> {
    let mut names: Vec<Name> = Vec::new();
    for part in text.split(',').map(str::trim) {
        let name = Name::try_from(part.to_owned())
            .map_err(|error| format!("{:?}: {error}", excerpt(part)))?;
        if !names
            .iter()
            .any(|it| it.as_str().eq_ignore_ascii_case(part))
        {
            names.push(name);
        }
        if names.len() > SERVICES_MAX {
            return Err(format!("a container has at most {SERVICES_MAX} services"));
        }
    }
    Ok(names)
}

/// Applies a label to the service that is named at the end of its key. Without a name, ports apply to the first
/// service, and other settings to all services.
fn read_label(
    (key, value): (&str, &str),
    has_service: bool,
    services: &mut [(Name, Labels)],
) -> Result<(), String> {
    let (setting, name) = key
        .split_once('.')
        .map_or((key, None), |(it, name)| (it, Some(name)));
    let mut new = Labels::default();
    match setting {
        "publish" | "check" | "scheduler" if !has_service => {
            return Err(format!("it needs the label {LABEL_PREFIX}service"));
        }
        "publish" | UNPUBLISHED => new.set_ports(
            value
                .parse()
                .map_err(|it: super::PortsError| it.to_string())?,
        ),
        "check" => {
            new.check = Some(
                value
                    .parse()
                    .map_err(|it: super::CheckError| it.to_string())?,
            )
        }
        "scheduler" => new.scheduler = Some(value.parse()?),
        _ => {
            return Err(format!(
                "there are only {LABEL_PREFIX}service, {LABEL_PREFIX}publish, {LABEL_PREFIX}check, {LABEL_PREFIX}scheduler, {ALLOW} and {IDENTITY}"
            ));
        }
    }
    let is_meant = |at: usize, own: &Name| {
        name.map_or(at == 0 || !setting.ends_with("publish"), |it| {
            it.eq_ignore_ascii_case(own.as_str())
        })
    };
    if name.is_some() && !services.iter().any(|(own, _)| is_meant(0, own)) {
        return Err(format!("{LABEL_PREFIX}service does not list that service"));
    }
    let numbered = services.iter_mut().enumerate();
    for (_, (_, labels)) in numbered.filter(|(at, it)| is_meant(*at, &it.0)) {
        let held = labels.all_ports();
        let added = new.all_ports();
        labels.set_ports(
            Ports::of_rules([held.to_rules(), added.to_rules()].concat())
                .map_err(|it| it.to_string())?,
        );
        if setting == UNPUBLISHED {
            let earlier = labels.unpublished.take().unwrap_or_default();
            labels.unpublished = Some([earlier, added.to_rules()].concat());
            labels.set_ports(held);
        }
        labels.check = new.check.clone().or(labels.check.take());
        labels.scheduler = new.scheduler.or(labels.scheduler);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(labels: &[(&str, &str)]) -> (Option<(Name, Labels)>, String) {
        let labels = labels
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        let (member, errors) = read_labels(&labels.collect());
        (member, errors.join("; "))
    }

    #[test]
    fn each_service_of_a_list_has_its_own_labels() {
        let (member, errors) = read(&[
            ("networkdb.service", "web, API,api"),
            ("networkdb.publish", "80:80"),
            ("networkdb.publish.api", "127.0.0.1:81:81"),
            ("networkdb.scheduler", "SH"),
            ("networkdb.check.db", "80"),
        ]);
        assert!(errors.ends_with("does not list that service"), "{errors}");
        let (_, web) = member.unwrap();
        let [(name, api)] = &web.further[..] else {
            panic!("{web:?}")
        };
        let ports = [&web, api].map(|it| it.all_ports().to_string());
        assert_eq!(
            (name.as_str(), ports),
            (
                "API",
                ["80:80/tcp", "127.0.0.1:81:81/tcp"].map(String::from)
            )
        );
        assert_eq!(api.scheduler, Some(Selection::SourceHash));
        assert_eq!(Labels::of_record(api.for_record()), *api);
    }

    #[test]
    fn label_that_opens_nothing_still_limits_the_ports() {
        // The number of limits in a service of labels, and in one of a command.
        for (label, expected) in [
            (("other", ""), [None, None]),
            (("networkdb.publish", "1:1,2:2,4:4"), [Some(2), None]),
            (("networkdb.publish", "1:1,0.0.0.0:2:2"), [Some(2); 2]),
            (("networkdb.=publish", "127.0.0.1:1:1"), [Some(1); 2]),
            (("networkdb.publish", "eighty"), [None, None]),
            (("networkdb.publish", "localhost:1:1"), [Some(0); 2]),
            (("networkdb.publish.db", "127.0.0.1:1:1"), [Some(0); 2]),
            (("networkdb.pubilsh", "127.0.0.1:1:1"), [Some(0); 2]),
            (("NetworkDB.ports", "127.0.0.1:1:1"), [Some(0); 2]),
            (("networkdb.check", "udp:1"), [None, None]),
        ] {
            let (_, mut labels) = read(&[("networkdb.service", "web"), label]).0.unwrap();
            let count = |it: &Labels| [true, false].map(|of| Some(it.limits(of)?.0.len()));
            assert_eq!(count(&labels), expected, "{label:?}");
            assert!(label.0 == "networkdb.publish" || labels.all_ports().is_empty());
            labels.unpublish();
            assert!(labels.all_ports().is_empty());
            assert_eq!(count(&labels), expected, "{label:?}");
        }
    }

    #[test]
    fn malformed_label_leaves_the_others_in_effect() {
        let (member, errors) = read(&[
            ("networkdb.service", "\"web\""),
            ("networkdb.publish", "eighty"),
            ("networkdb.check", "'tcp:80'"),
            ("other", "\n"),
        ]);
        let (name, labels) = member.unwrap();
        assert_eq!((name.as_str(), labels.ports.len()), ("web", 0));
        assert_eq!(labels.check, Some("80".parse().unwrap()));
        assert!(errors.starts_with(r#"label "networkdb.publish" has no effect: "eighty""#));
        for (labels, reason) in [
            (("networkdb.service", "a b"), r#""a b""#),
            (("networkdb.publish", "80:80"), "needs the label"),
            (("networkdb.services", "web"), "there are only"),
            (("NetworkDB.Service", "web"), "write it in lower case"),
        ] {
            let (member, errors) = read(&[labels]);
            assert!(member.is_none() && errors.contains(reason), "{errors}");
        }
    }
}
