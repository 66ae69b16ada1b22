//! The place of a container in a service, and the labels that ask for it.

use std::collections::BTreeMap;

use overlay_sync::record::PortConfig;
use serde::{Deserialize, Serialize};

use super::{Check, excerpt, parse_ports};
use crate::definitions::Name;

/// Start of the labels that containers have for us.
pub const LABEL_PREFIX: &str = "networkdb.";

/// A container's place in a service.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Member {
    pub(crate) service: Name,
    /// False while its engine starts, pauses or stops it, or finds it unhealthy.
    pub(crate) is_ready: bool,
    /// `None` if a command has added it. With labels it defines the service, unless that exists.
    pub(crate) labels: Option<Labels>,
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
}

/// Reads the labels of a container. Returns its service if it has one, and an error for each label that has no effect.
pub(crate) fn read_labels(all: &BTreeMap<String, String>) -> (Option<(Name, Labels)>, Vec<String>) {
    let (mut service, mut labels, mut errors) = (None, Labels::default(), Vec::new());
    let has_service = all.contains_key(&format!("{LABEL_PREFIX}service"));
    for (key, value) in all {
        // A list of labels in a Compose file leaves quotes in the value.
        let unquoted = |quote| value.trim().strip_prefix(quote)?.strip_suffix(quote);
        let value = unquoted('"').or(unquoted('\'')).unwrap_or(value);
        let error = match key.strip_prefix(LABEL_PREFIX) {
            None => None,
            Some("service") => Name::try_from(value.trim().to_owned())
                .map(|name| service = Some(name))
                .err()
                .map(|error| format!("{:?}: {error}", excerpt(value))),
            Some("publish" | "check") if !has_service => {
                Some(format!("it needs the label {LABEL_PREFIX}service"))
            }
            Some("publish") => parse_ports(value)
                .map(|ports| labels.ports = ports)
                .err()
                .map(|error| error.to_string()),
            Some("check") => value
                .parse()
                .map(|check| labels.check = Some(check))
                .err()
                .map(|error| error.to_string()),
            Some(_) => Some(format!(
                "there are only {LABEL_PREFIX}service, {LABEL_PREFIX}publish and {LABEL_PREFIX}check"
            )),
        };
        errors
            .extend(error.map(|error| format!("label {:?} has no effect: {error}", excerpt(key))));
    }
    (service.map(|name| (name, labels)), errors)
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
        ] {
            let (member, errors) = read(&[labels]);
            assert!(member.is_none() && errors.contains(reason), "{errors}");
        }
    }
}
