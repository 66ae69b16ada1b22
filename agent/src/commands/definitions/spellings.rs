//! The keys of the file of `apply`. A setting can have the key that `export` prints, the name of its flag, or the form
//! that it has in a Compose file. A key that has no meaning here is an error.

use std::collections::BTreeMap;
use std::net::IpAddr;

use daemon::api::definitions::EndpointMode;
use daemon::settings::values::lenient;
use ipnet::IpNet;
use libnetwork::model::networks::{FEATURE_OPTIONS, NetworkOptions};
use libnetwork::model::services::Check;
use libnetwork::{Name, Subnets};
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::model::record::{PortConfig, Protocol};
use serde::de::{self, Error as _, MapAccess};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::file::{File, Network, Ports, Service};
use super::forms::{Body, Entries, Keys, List, Pairs, Setting, list, only, scalar, unknown};

/// The network of a service that names none, as in Compose.
const DEFAULT_NETWORK: &str = "default";

#[derive(Default)]
struct FileKeys {
    networks: Vec<(Option<String>, NetworkKeys)>,
    services: Vec<(Option<String>, ServiceKeys)>,
}

#[derive(Default)]
struct NetworkKeys {
    name: Option<Name>,
    addresses: AddressKeys,
    /// True if `ipam.config` has subnets. As in Compose, the network then has IPv4 even if none of them does.
    has_config: bool,
    ipv4: Setting<bool>,
    ipv6: Setting<bool>,
    vni: Option<Vni>,
    mtu: Setting<u32>,
    internal: bool,
    encrypted: Setting<bool>,
    swarm: bool,
    multicast: Setting<bool>,
    discovery: Setting<bool>,
    prefixes: Setting<Vec<String>>,
    isolated: Setting<Isolation>,
    labels: Setting<BTreeMap<String, String>>,
}

/// The address options of a network, or those of one item of `ipam.config`.
#[derive(Default)]
struct AddressKeys {
    subnets: Setting<Vec<String>>,
    ranges: Setting<Vec<IpNet>>,
    gateways: Setting<Vec<IpAddr>>,
    reserved: Setting<BTreeMap<String, String>>,
}

#[derive(Default)]
struct IpamKeys(Vec<Body<AddressKeys>>);

#[derive(Default)]
struct ServiceKeys {
    name: Option<Name>,
    network: Setting<String>,
    endpoint_mode: Setting<EndpointMode>,
    vip: Option<IpAddr>,
    aliases: Setting<Vec<Name>>,
    ports: Setting<Vec<Ports>>,
    check: Option<Check>,
    scheduler: Option<String>,
}

/// An item of a service's `networks`, with its aliases.
#[derive(Default)]
struct AttachmentKeys(Vec<Name>);

#[derive(Default)]
struct DeployKeys(Option<EndpointMode>);

/// A port in the long form of Compose, or as an object of the API.
#[derive(Default)]
struct PortKeys {
    name: String,
    address: Option<String>,
    published: Setting<String>,
    target: Setting<String>,
    protocol: Option<Protocol>,
}

impl<'de> Deserialize<'de> for File {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Body::<FileKeys>(keys) = Body::deserialize(deserializer)?;
        keys.finish().map_err(D::Error::custom)
    }
}

impl Keys for FileKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        match key {
            "networks" => self.networks = map.next_value::<Entries<_>>()?.0,
            "services" => self.services = map.next_value::<Entries<_>>()?.0,
            _ => return Err(unknown(key, "the file has only `networks` and `services`")),
        }
        Ok(())
    }
}

impl FileKeys {
    fn finish(self) -> Result<File, String> {
        let mut file = File::default();
        // As in Compose, a service can refer to a network by its key in the map, which may differ from its name.
        let mut names = BTreeMap::new();
        for (at, (key, mut keys)) in self.networks.into_iter().enumerate() {
            let name = name_of(keys.name.take(), key.as_deref());
            let name = name.map_err(|error| format!("networks[{at}]: {error}"))?;
            if let Some(key) = key.filter(|key| names.insert(key.clone(), name.clone()).is_some()) {
                return Err(format!("network {key}: it is in the file twice"));
            }
            let network = keys.finish(name.clone());
            let network = network.map_err(|error| format!("network {name}: {error}"))?;
            file.networks.push(network);
        }
        for (at, (key, mut keys)) in self.services.into_iter().enumerate() {
            let name = name_of(keys.name.take(), key.as_deref());
            let name = name.map_err(|error| format!("services[{at}]: {error}"))?;
            let service = keys.finish(name.clone(), &names);
            let service = service.map_err(|error| format!("service {name}: {error}"))?;
            file.services.push(service);
        }
        Ok(file)
    }
}

/// Returns the name of a network or a service: its `name`, or else its key in the map.
fn name_of(name: Option<Name>, key: Option<&str>) -> Result<Name, String> {
    match (name, key) {
        (Some(name), _) => Ok(name),
        (None, Some(key)) => Name::try_from(key.to_owned()).map_err(|it| format!("{key:?}: {it}")),
        (None, None) => Err("the key `name` is missing".to_owned()),
    }
}

impl Keys for NetworkKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        match key {
            "name" => self.name = map.next_value()?,
            "ipam" => self.add_config(map.next_value::<Body<IpamKeys>>()?.0)?,
            "enable_ipv4" | "ipv4" => self.ipv4.set_any(key, scalar(map)?)?,
            "enable_ipv6" | "ipv6" => self.ipv6.set_any(key, scalar(map)?)?,
            "vni" => self.vni = scalar(map)?,
            "mtu" => self.mtu.set_any(key, scalar(map)?)?,
            "internal" => self.internal = scalar(map)?,
            "encrypted" => self.encrypted.set_any(key, scalar(map)?)?,
            "swarm" => self.swarm = scalar(map)?,
            "multicast" => self.multicast.set(key, scalar(map)?)?,
            "discovery" => self.discovery.set(key, scalar(map)?)?,
            "discovery_prefixes" | "discovery_prefix" => {
                self.prefixes.set_items(key, list(map)?)?
            }
            "isolated" => self.isolated.set_any(key, map.next_value()?)?,
            "labels" | "label" => self.labels.set_items(key, map.next_value::<Pairs>()?.0)?,
            "driver_opts" => {
                for (name, value) in map.next_value::<Pairs>()?.0 {
                    self.add_option(&name, &value)?;
                }
            }
            "driver" => only(
                map,
                &["overlay", "networkdb"].map(String::from),
                "`driver` must be networkdb or overlay, because the file has only networks of the cluster",
            )?,
            "icc" => only(map, &[true], "`icc` cannot be false; use `isolated: true`")?,
            "attachable" => only(map, &[true], "`attachable` cannot be false; leave it out")?,
            "external" => only(
                map,
                &[false],
                "leave an `external` network out of `networks`; a service can name any network of the cluster",
            )?,
            _ if self.addresses.read_known(key, map)? => {}
            _ => {
                return Err(unknown(
                    key,
                    "a network has `name`, and the flags of `networkdb network create`",
                ));
            }
        }
        Ok(())
    }
}

impl NetworkKeys {
    /// Takes the address options of `ipam.config`.
    fn add_config<E: de::Error>(&mut self, IpamKeys(config): IpamKeys) -> Result<(), E> {
        const KEY: &str = "ipam.config";
        let (mut subnets, mut ranges, mut gateways) = (Vec::new(), Vec::new(), Vec::new());
        let mut reserved = <Pairs>::default();
        for Body(item) in config {
            subnets.extend(item.subnets.or_default());
            ranges.extend(item.ranges.or_default());
            gateways.extend(item.gateways.or_default());
            for (name, ip) in item.reserved.or_default() {
                reserved.add(&name, &ip)?;
            }
        }
        self.has_config = !subnets.is_empty();
        self.addresses.subnets.set_items(KEY, sorted(subnets))?;
        self.addresses.ranges.set_items(KEY, ranges)?;
        self.addresses.gateways.set_items(KEY, gateways)?;
        self.addresses.reserved.set_items(KEY, reserved.0)
    }

    /// Takes one of the `driver_opts`.
    fn add_option<E: de::Error>(&mut self, name: &str, value: &str) -> Result<(), E> {
        let key = &format!("driver_opts.{name}");
        let invalid = |expected: &str| E::custom(format!("{key}: {value:?} is not {expected}"));
        let mut options = NetworkOptions::default();
        let is_feature = options.read_feature(name, value).map_err(E::custom)?;
        let short = ["com.docker.network.driver.", "networkdb."].map(|it| name.strip_prefix(it));
        match short.into_iter().flatten().next().unwrap_or(name) {
            "mtu" => {
                let mtu = lenient(Value::from(value)).map_err(|_| invalid("a number"))?;
                // Docker reads 0 as the default.
                self.mtu.set_items(key, mtu)
            }
            // Docker encrypts with any value, so `false` could mean either.
            "encrypted" => match value.trim().to_ascii_lowercase().as_str() {
                "" | "true" | "1" | "yes" | "on" => self.encrypted.set(key, true),
                _ => Err(invalid("true; for a plain network, use `encrypted: false`")),
            },
            "multicast" if is_feature => self.multicast.set(key, options.multicast),
            "discovery" if is_feature => self.discovery.set(key, options.discovery.is_some()),
            "discovery-prefix" if is_feature => {
                let prefixes = value.split(',').map(|it| it.trim().to_owned());
                self.prefixes.set(key, prefixes.collect())
            }
            _ if is_feature => self.isolated.set(key, options.isolated),
            _ => Err(unknown(
                key,
                &format!(
                    "the options are com.docker.network.driver.mtu, encrypted, {FEATURE_OPTIONS}"
                ),
            )),
        }
    }

    fn finish(self, name: Name) -> Result<Network, String> {
        let subnets = self.addresses.subnets.get().map(Subnets::try_from);
        let subnets = subnets.transpose().map_err(|it| it.to_string())?;
        let has =
            |is_ipv6| subnets.is_some_and(|it| it.iter().any(|it| it.addr().is_ipv6() == is_ipv6));
        let (ipv4, ipv6) = (self.ipv4.get(), self.ipv6.get());
        for (version, is_enabled) in [(4, ipv4), (6, ipv6)] {
            if is_enabled == Some(false) && has(version == 6) {
                return Err(format!(
                    "`enable_ipv{version}` is false, but it has an IPv{version} subnet"
                ));
            }
        }
        let is_of_compose = self.has_config || ipv6 == Some(true);
        let ipv4 = ipv4.or(is_of_compose.then_some(true));
        if ipv4 == Some(false) && ipv6 != Some(true) && !has(true) {
            return Err("`enable_ipv4` is false, so it needs `enable_ipv6: true`".to_owned());
        }
        let discovery = self.discovery.get();
        let discovery_prefixes = self.prefixes.or_default();
        if discovery == Some(false) && !discovery_prefixes.is_empty() {
            return Err("`discovery` is false, but it has prefixes for discovery".to_owned());
        }
        Ok(Network {
            name,
            subnets,
            ipv4,
            ipv6,
            vni: self.vni,
            mtu: self.mtu.get(),
            internal: self.internal,
            encrypted: self.encrypted.get(),
            swarm: self.swarm,
            multicast: self.multicast.or_default(),
            discovery: discovery == Some(true),
            discovery_prefixes,
            isolated: self.isolated.get(),
            ip_ranges: self.addresses.ranges.or_default(),
            gateways: self.addresses.gateways.or_default(),
            aux_addresses: parse_addresses(self.addresses.reserved.or_default())?,
            labels: self.labels.or_default(),
        })
    }
}

impl AddressKeys {
    /// Reads the value of a key. Returns false, and reads nothing, if the key is not an address option.
    fn read_known<'de, A: MapAccess<'de>>(
        &mut self,
        key: &str,
        map: &mut A,
    ) -> Result<bool, A::Error> {
        match key {
            "subnets" | "subnet" => self.subnets.set_items(key, sorted(list(map)?))?,
            "ip_ranges" | "ip_range" => self.ranges.set_items(key, list(map)?)?,
            "gateways" | "gateway" => self.gateways.set_items(key, list(map)?)?,
            "aux_addresses" | "aux_address" => {
                let Pairs::<true>(reserved) = map.next_value()?;
                self.reserved.set_items(key, reserved)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Keys for AddressKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        match self.read_known(key, map)? {
            true => Ok(()),
            false => Err(unknown(
                key,
                "expected subnet, ip_range, gateway or aux_addresses",
            )),
        }
    }
}

impl Keys for IpamKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        match key {
            "config" => self.0 = list(map)?,
            "driver" => only(
                map,
                &["default", "networkdb"].map(String::from),
                "`driver` must be networkdb or default, because the cluster assigns the addresses",
            )?,
            "options" if map.next_value::<Pairs>()?.0.is_empty() => {}
            _ => return Err(unknown(key, "`ipam` has only `config` and `driver`")),
        }
        Ok(())
    }
}

fn sorted(mut subnets: Vec<String>) -> Vec<String> {
    subnets.sort();
    subnets
}

fn parse_addresses(texts: BTreeMap<String, String>) -> Result<BTreeMap<String, IpAddr>, String> {
    let parsed = texts.into_iter().map(|(name, text)| match text.trim().parse() {
        Ok(ip) => Ok((name, ip)),
        Err(_) => Err(format!(
            "the auxiliary address {name:?} is {text:?}; the form is aux_addresses: {{router: 10.9.0.2}}"
        )),
    });
    parsed.collect()
}

impl Keys for ServiceKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        match key {
            "name" => self.name = map.next_value()?,
            "network" => self.network.set(key, map.next_value()?)?,
            "networks" => self.add_networks(map.next_value()?)?,
            "endpoint_mode" => self.endpoint_mode.set(key, scalar(map)?)?,
            "deploy" => {
                let Body(DeployKeys(mode)) = map.next_value()?;
                self.endpoint_mode.set_any("deploy.endpoint_mode", mode)?;
            }
            "vip" => self.vip = map.next_value()?,
            "aliases" | "alias" => self.aliases.set_items(key, list(map)?)?,
            "ports" | "publish" => {
                let List::<Port, false>(ports) = map.next_value()?;
                let ports = ports.into_iter().map(|Port(it)| it);
                self.ports.set_items(key, ports.collect())?;
            }
            "check" => self.check = map.next_value()?,
            "scheduler" => self.scheduler = map.next_value()?,
            _ => {
                let advice = "a service has `name`, and the flags of `networkdb service create`; \
                    the settings of its containers belong in the Compose file";
                return Err(unknown(key, advice));
            }
        }
        Ok(())
    }
}

impl ServiceKeys {
    fn add_networks<E: de::Error>(
        &mut self,
        Entries(mut all): Entries<AttachmentKeys>,
    ) -> Result<(), E> {
        let Some((name, AttachmentKeys(aliases))) = all.pop() else {
            return Ok(());
        };
        let name = name.filter(|_| all.is_empty());
        let name = name.ok_or_else(|| {
            E::custom("`networks` must name exactly one network, because a service is in only one")
        })?;
        self.aliases
            .set_items(&format!("networks.{name}.aliases"), aliases)?;
        self.network.set("networks", name)
    }

    /// Returns the service. `networks` has the names of the file's networks by their keys.
    fn finish(self, name: Name, networks: &BTreeMap<String, Name>) -> Result<Service, String> {
        let key = self.network.get();
        let network = match networks.get(key.as_deref().unwrap_or(DEFAULT_NETWORK)) {
            Some(network) => network.clone(),
            None => name_of(None, Some(&key.ok_or("the key `network` is missing")?))?,
        };
        Ok(Service {
            name,
            network,
            endpoint_mode: self.endpoint_mode.or_default(),
            vip: self.vip,
            aliases: self.aliases.or_default(),
            ports: self.ports.or_default(),
            check: self.check,
            scheduler: self.scheduler,
        })
    }
}

impl Keys for AttachmentKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        if key != "aliases" {
            let advice = "only `aliases` is possible here; the address of a service is its `vip`";
            return Err(unknown(key, advice));
        }
        self.0 = list(map)?;
        Ok(())
    }
}

impl Keys for DeployKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        if key != "endpoint_mode" {
            let advice =
                "`deploy` has only `endpoint_mode`, because this command starts no containers";
            return Err(unknown(key, advice));
        }
        self.0 = scalar(map)?;
        Ok(())
    }
}

/// An item of a service's `ports` in any form.
struct Port(Ports);

impl<'de> Deserialize<'de> for Port {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ports = match Value::deserialize(deserializer)? {
            Value::String(text) => Ok(Ports::Text(text)),
            Value::Number(number) => Ok(Ports::Text(number.to_string())),
            long @ Value::Object(_) => Body::<PortKeys>::deserialize(long)
                .map_err(|error| error.to_string())
                .and_then(|Body(keys)| keys.finish()),
            other @ (Value::Null | Value::Bool(_) | Value::Array(_)) => {
                Err(format!("{other} is not a port"))
            }
        };
        ports.map(Self).map_err(D::Error::custom)
    }
}

impl Keys for PortKeys {
    fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<(), A::Error> {
        let mut text = || {
            map.next_value().map(|value| match value {
                Value::String(text) => Some(text.trim().to_owned()).filter(|it| !it.is_empty()),
                Value::Null => None,
                other
                @ (Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_)) => {
                    Some(other.to_string())
                }
            })
        };
        match key {
            "name" => self.name = text()?.unwrap_or_default(),
            "host_ip" => self.address = text()?,
            "published" | "published_port" => self.published.set_any(key, text()?)?,
            "target" | "target_port" => self.target.set_any(key, text()?)?,
            "protocol" => self.protocol = scalar(map)?,
            "mode" => only(
                map,
                &["ingress".to_owned()],
                "`mode` must be ingress, because every host publishes the ports of a service",
            )?,
            _ => {
                return Err(unknown(
                    key,
                    "expected published, target, protocol, host_ip, mode or name",
                ));
            }
        }
        Ok(())
    }
}

impl PortKeys {
    fn finish(self) -> Result<Ports, String> {
        let target = self.target.get().ok_or("the key `target` is missing")?;
        let published = self.published.get();
        let published =
            published.ok_or("the key `published` is missing; a service gets no random port")?;
        let protocol = self.protocol.unwrap_or(Protocol::Tcp);
        if let (None, Ok(published_port @ 1..), Ok(target_port @ 1..)) =
            (&self.address, published.parse(), target.parse())
        {
            let name = self.name;
            return Ok(Ports::Full(PortConfig {
                name,
                protocol,
                target_port,
                published_port,
            }));
        }
        if !self.name.is_empty() {
            return Err("only a single port without `host_ip` can have a `name`".to_owned());
        }
        let address = match self.address {
            Some(it) if it.contains(':') && !it.starts_with('[') => format!("[{it}]:"),
            Some(it) => format!("{it}:"),
            None => String::new(),
        };
        Ok(Ports::Text(format!(
            "{address}{published}:{target}/{}",
            protocol.name()
        )))
    }
}

#[cfg(test)]
mod tests;
