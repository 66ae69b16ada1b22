//! Driver options of Docker's networks (`-o`). An option that restricts access is obeyed or refused, never ignored.
//!
//! A *copy* is the Docker network that the agent creates on each host to represent a network of the cluster.

use std::collections::BTreeMap;

use libnetwork::engine::Settings;
use libnetwork::model::networks::NetworkOptions;
use libnetwork::model::services::access::resembles;
use networkdb::NetworkId;

/// The MTU of the containers.
const MTU: &str = "com.docker.network.driver.mtu";

/// The option that marks a copy. Its value is the id of the network in the cluster.
///
/// Compose 1 refuses a network that has an option which the Compose file lacks, but exempts three options from that
/// check. Of those three, this option fits best, because it normally holds the id of a network outside of Docker.
const COPY_OF: &str = "com.docker.network.windowsshim.hnsid";

/// Names of the option for encryption. As in Docker's overlay driver, any value turns encryption on.
const ENCRYPTED: [&str; 2] = ["encrypted", "com.docker.network.driver.encrypted"];

/// Options that Docker sets itself.
const IMPLIED: [&str; 2] = [
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

/// Prefix of the options of Docker's bridge driver.
const BRIDGE: &str = "com.docker.network.bridge.";

/// Spellings of true, as Go reads them.
const TRUE: &[&str] = &["1", "t", "T", "true", "True", "TRUE"];

/// Advice for an option that keeps containers apart.
const ISOLATE: &str = "use the option isolated=true, and the label networkdb.allow";

/// Advice for an option that keeps containers from the outside.
const INTERNAL: &str =
    "for a network without outside access, use --internal, or in a Compose file `internal: true`";

/// Returns the id of the cluster network that a copy represents.
pub(super) fn copy_of(options: &BTreeMap<String, String>) -> Option<NetworkId> {
    NetworkId::new(options.get(COPY_OF)?.as_str()).ok()
}

/// Refuses the options of a new network that restrict access under a name which [`read`] does not know: those of other
/// drivers, and misspellings of ours. Existing networks keep such options, and go on working.
pub(super) fn check(options: &BTreeMap<String, String>) -> Result<(), String> {
    let is_obeyed = |name: &str, value: &str| {
        let mut features = NetworkOptions::default();
        ENCRYPTED.contains(&name) || features.read_feature(name, value) != Ok(false)
    };
    let mut unknown = options.iter().filter(|(name, it)| !is_obeyed(name, it));
    unknown.try_for_each(|(name, value)| refuse(name, value, restriction(name, value)))
}

/// Refuses the options of `docker network connect --driver-opt` that restrict access, because none has an effect.
pub(super) fn check_endpoint(options: &BTreeMap<String, String>) -> Result<(), String> {
    let advice = "give it to the network, or use the container's label networkdb.allow";
    let mut all = options.iter();
    all.try_for_each(|(name, value)| {
        refuse(name, value, restriction(name, value).and(Some(advice)))
    })
}

fn refuse(name: &str, value: &str, advice: Option<&str>) -> Result<(), String> {
    advice.map_or(Ok(()), |it| {
        Err(format!("the option {name}={value} is not supported: {it}"))
    })
}

/// Returns advice if an option seems to restrict access. Only the last part of its name counts, in any spelling.
fn restriction(name: &str, value: &str) -> Option<&'static str> {
    let name = name.trim().to_ascii_lowercase().replace('-', "_");
    let word = name.rsplit('.').next().unwrap_or_default();
    let value = value.trim().to_ascii_lowercase();
    let is_off = ["false", "f", "0", "no", "off"].contains(&value.as_str());
    let is_like = |all: &[&str]| all.iter().any(|it| resembles(word, it));
    let is_private = word.contains("vlan_") && value == "private";
    if is_off && ["icc", "inter_container_communication"].contains(&word) || is_private {
        Some(ISOLATE)
    } else if is_off && ["ip_masq", "ipmasq", "masquerade"].contains(&word) {
        Some(INTERNAL)
    } else if !is_off && is_like(&["isolat", "isolated", "allow", "deny"]) {
        Some(ISOLATE)
    } else if !is_off && is_like(&["encrypt", "encrypted", "secure"]) {
        Some("use the option encrypted")
    } else if !is_off && ["internal", "inhibit_ipv4", "no_default_route"].contains(&word) {
        Some(INTERNAL)
    } else if word == "host_binding_ipv6" {
        refusal("host_binding_ipv4", value.trim_start_matches("::"))
    } else {
        refusal(word, &value).or_else(|| refusal(&format!("com.docker.network.{word}"), &value))
    }
}

/// Reads driver options into the settings of a network. Fails if an option is invalid or not supported.
pub(super) fn read(
    mut options: BTreeMap<String, String>,
    settings: &mut Settings,
) -> Result<(), String> {
    options.retain(|name, _| name != COPY_OF && !IMPLIED.contains(&name.as_str()));
    let mtu = options.remove(MTU);
    let refused = options
        .iter()
        .try_for_each(|(name, value)| refuse(name, value, refusal(name, value)));
    settings.options.encrypted = ENCRYPTED.iter().any(|name| options.contains_key(*name));
    let features = options
        .iter()
        .try_for_each(|(name, value)| settings.options.read_feature(name, value).map(drop));
    settings.options.driver = options;
    let mtu = mtu.map(|text| {
        text.trim()
            .parse()
            .map_err(|_| format!("{MTU}={text} is not a number"))
    });
    // Docker reads 0 as the default.
    settings.mtu = mtu.transpose()?.filter(|mtu| *mtu > 0);
    refused.and(features)
}

/// Returns the options of a network's copy.
pub(super) fn of_copy(network: &NetworkId, settings: &Settings) -> BTreeMap<String, String> {
    let mut options = settings.options.driver.clone();
    options.extend(settings.mtu.map(|mtu| (MTU.to_owned(), mtu.to_string())));
    options.insert(COPY_OF.to_owned(), network.to_string());
    options
}

/// Returns advice on an alternative if an option restricts access in an unsupported way. Returns `None` if the option
/// is harmless.
fn refusal(name: &str, value: &str) -> Option<&'static str> {
    let (harmless, advice): (&[&str], _) = match name.strip_prefix(BRIDGE).unwrap_or(name) {
        "host_binding_ipv4" => (
            &["", "0.0.0.0"],
            "give the address with each port, as in `-p 127.0.0.1:8080:80`",
        ),
        "enable_icc" => (TRUE, ISOLATE),
        "enable_ip_masquerade" => (TRUE, INTERNAL),
        "gateway_mode_ipv4" | "gateway_mode_ipv6" => (&["", "nat", "nat-unprotected"], INTERNAL),
        "com.docker.network.host_ipv4" | "com.docker.network.host_ipv6" => (
            &[""],
            "traffic leaves through docker_gwbridge; set the option there",
        ),
        _ => return None,
    };
    (!harmless.contains(&value)).then_some(advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings_with(option: &str) -> Result<Settings, String> {
        let (name, value) = option.split_once('=').unwrap();
        let mut settings = Settings::default();
        read([(name.to_owned(), value.to_owned())].into(), &mut settings)?;
        Ok(settings)
    }

    #[test]
    fn options_that_restrict_access_are_refused_by_name() {
        for option in [
            "com.docker.network.bridge.host_binding_ipv4=127.0.0.1",
            "com.docker.network.bridge.enable_icc=false",
            "com.docker.network.bridge.enable_icc=0",
            "com.docker.network.bridge.enable_ip_masquerade=False",
            "com.docker.network.bridge.gateway_mode_ipv6=routed",
            "com.docker.network.host_ipv4=192.0.2.1",
            "com.docker.network.driver.mtu=large",
        ] {
            assert!(
                settings_with(option).unwrap_err().contains(option),
                "{option}"
            );
        }
    }

    #[test]
    fn new_network_refuses_the_restrictions_of_other_drivers_and_misspelled_ones() {
        let one = |option: &str| {
            let (name, value) = option.split_once('=').unwrap();
            BTreeMap::from([(name.to_owned(), value.to_owned())])
        };
        for option in [
            "com.docker.network.bridge.inhibit_ipv4=true",
            "com.docker.network.bridge.enable-icc=false",
            "com.docker.network.bridge.host_binding_ipv6=::1",
            "com.docker.network.driver.overlay.enable_icc=no",
            "com.docker.network.driver.isolated=true",
            "com.docker.network.internal=true",
            "host_ipv4=192.0.2.1",
            "icc=false",
            "isolate=strict",
            "isloated=",
            "Encrypted=true",
            "networkdb.encrypted=",
            "networkdb.allow=web",
            "no_default_route=1",
            "macvlan_mode=private",
        ] {
            assert!(check(&one(option)).unwrap_err().contains(option));
            assert!(check_endpoint(&one(option)).is_err(), "{option}");
            assert!(settings_with(option).is_ok(), "a copy may have {option}");
        }
        for option in [
            "com.docker.network.bridge.name=internal",
            "com.docker.network.bridge.enable_icc=True",
            "com.docker.network.bridge.inhibit_ipv4=false",
            "com.docker.network.bridge.host_binding_ipv4=0.0.0.0",
            "com.docker.network.bridge.trusted_host_interfaces=eth0",
            "com.docker.network.driver.encrypted=",
            "networkdb.isolated=watch",
            "isolate=false",
            "macvlan_mode=bridge",
        ] {
            assert_eq!(check(&one(option)), Ok(()));
        }
        assert!(check_endpoint(&one("isolated=true")).is_err());
        assert!(check_endpoint(&one("com.docker.network.endpoint.ifname=lan0")).is_ok());
    }

    #[test]
    fn encryption_is_on_with_any_value() {
        let is_encrypted = |option| settings_with(option).unwrap().options.encrypted;
        assert!(is_encrypted("encrypted=") && is_encrypted("encrypted=false"));
        assert!(!is_encrypted("other="));
    }

    #[test]
    fn copy_has_the_other_options() {
        let id = NetworkId::new("0123").unwrap();
        for option in [
            "com.docker.network.bridge.name=br-mailcow",
            "com.docker.network.bridge.host_binding_ipv4=0.0.0.0",
            "com.docker.network.bridge.enable_icc=True",
            "com.docker.network.driver.mtu=1400",
        ] {
            let settings = settings_with(option).unwrap();
            let options = of_copy(&id, &settings);
            let mut again = Settings::default();
            assert!(
                options
                    .iter()
                    .any(|(name, value)| format!("{name}={value}") == option)
            );
            assert_eq!(copy_of(&options), Some(id.clone()));
            read(options, &mut again).unwrap();
            assert_eq!(again, settings);
        }
    }
}
