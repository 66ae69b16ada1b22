//! Decides if the filter rules of other programs drop a packet.
//!
//! Only common matches are understood, and parts of the packet can be unknown. If it is unknown whether a rule applies,
//! both possibilities are followed. A packet is dropped for certain only if no possibility accepts it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::kernel::host::link_names::is_of_engine;
use crate::kernel::host::uplink::UPLINK_PREFIX;
use crate::kernel::nft::sets::Set;

/// Limit on nested jumps, as in the kernel (`NFT_JUMP_STACK_SIZE`), with room for `goto`.
const DEPTH_MAX: usize = 32;

/// The states of a connection that are known for the sample packets. Others, such as `confirmed`, may or may not apply.
const STATES: [&str; 7] = [
    "new",
    "established",
    "related",
    "invalid",
    "untracked",
    "snat",
    "dnat",
];

/// Place at which the kernel filters packets.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Hook {
    /// Packets to this host.
    Input,
    /// Packets through this host.
    Forward,
    /// Packets of this host.
    Output,
    /// All packets that arrive.
    Prerouting,
    /// All packets that leave.
    Postrouting,
}

/// The chains of one table.
#[derive(Clone, Debug, Default)]
pub(super) struct Chains(pub(super) BTreeMap<String, Chain>);

#[derive(Clone, Debug, Default)]
pub(super) struct Chain {
    /// The hook of a base chain; `None` for a chain that is reached only by jumps.
    pub(super) hook: Option<Hook>,
    /// A NAT chain, which sees only the first packet of a connection. A rule that translates counts as accepting.
    pub(super) is_nat: bool,
    pub(super) has_drop_policy: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) matches: Vec<Match>,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    Continue,
    Accept,
    /// Accepts the packet, and translates its destination to this address.
    Translate(IpAddr),
    /// Changes the hop limit, and continues with the next rule.
    SetHopLimit,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Compares a field with a list of values. The match applies if any value fits.
#[derive(Clone, Debug)]
pub(super) struct Match {
    pub(super) field: Field,
    pub(super) values: Vec<Value>,
    pub(super) is_negated: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Field {
    Version,
    Source,
    Destination,
    DestinationType,
    Protocol,
    Port,
    In,
    Out,
    /// State and status of the connection.
    State,
    Unknown,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Value {
    Addresses(IpAddr, IpAddr),
    Numbers(u64, u64),
    Word(String),
    Prefix(String),
    /// The elements of a set that was not read. [`Chains::with_elements`] replaces it.
    Unread(Set),
    /// The remaining elements of a set that was searched only for the addresses of the sample packets. This value
    /// matches no known address, and may match an unknown one.
    OtherAddresses,
    Unknown,
}

/// A packet. `None` stands for any value.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) hook: Hook,
    pub(super) is_v6: bool,
    pub(super) source: Option<IpAddr>,
    pub(super) destination: Option<IpAddr>,
    /// A source or destination inside this subnet stands for any address of the subnet.
    pub(super) subnet: Option<IpNet>,
    pub(super) protocol: crate::model::record::Protocol,
    pub(super) port: Option<u16>,
    pub(super) from_link: Option<String>,
    pub(super) to_link: Option<String>,
    /// Words such as `new` and `dnat`.
    pub(super) state: &'static [&'static str],
}

/// A rule or a policy that drops a packet.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Dropper {
    /// The rule or policy drops every packet that no earlier rule has accepted.
    pub(super) is_default: bool,
    pub(super) chain: String,
    /// Position of the rule, from 1. `None` for the policy.
    pub(super) rule: Option<usize>,
    /// All matches on the way to this rule are understood.
    is_direct: bool,
}

/// The possible outcomes for a packet in a chain.
#[derive(Clone, Debug, Default)]
struct Outcomes {
    /// The destinations with which the packet can be accepted. `None` stands for an unchanged or unknown destination.
    accepted: BTreeSet<Option<IpAddr>>,
    has_new_hop_limit: bool,
    returns: bool,
    droppers: BTreeSet<Dropper>,
}

impl Dropper {
    /// Returns true if this is the default of a firewall, and not a decision about specific packets.
    pub(super) fn is_default_of_firewall(&self) -> bool {
        // Two chains of firewalld are special. `filter_FORWARD_dnat` implements `StrictForwardPorts`, which the
        // operator has chosen. `filter_FORWARD_POLICIES` holds the default of each zone, even though firewalld 2.3
        // writes that default as a rule that matches an interface.
        match self.chain.as_str() {
            "filter_FORWARD_dnat" => false,
            "filter_FORWARD_POLICIES" => true,
            _ => self.is_default,
        }
    }
}

impl Value {
    /// Parses a number, an address, a subnet or a word.
    pub(super) fn parse(text: &str) -> Self {
        if let Ok(number) = text.parse() {
            Self::Numbers(number, number)
        } else if let Ok(ip) = text.parse() {
            Self::Addresses(ip, ip)
        } else if let Ok(net) = text.parse::<IpNet>() {
            Self::Addresses(net.network(), net.broadcast())
        } else {
            Self::Word(text.to_owned())
        }
    }

    /// Returns the values from this one to another.
    pub(super) fn up_to(self, last: Self) -> Self {
        match (self, last) {
            (Self::Numbers(first, _), Self::Numbers(_, last)) => Self::Numbers(first, last),
            (Self::Addresses(first, _), Self::Addresses(_, last)) => Self::Addresses(first, last),
            _ => Self::Unknown,
        }
    }
}

impl Match {
    pub(super) const UNKNOWN: Self = Self {
        field: Field::Unknown,
        values: Vec::new(),
        is_negated: false,
    };

    pub(super) fn word(field: Field, word: &str) -> Self {
        Self {
            field,
            values: vec![Value::parse(word)],
            is_negated: false,
        }
    }

    /// Returns true if the packet matches; `None` if that is not known.
    fn fits(&self, packet: &Packet) -> Option<bool> {
        let mut is_known = self.field != Field::Unknown;
        for value in &self.values {
            match packet.has(self.field, value) {
                Some(true) => return Some(!self.is_negated),
                Some(false) => {}
                None => is_known = false,
            }
        }
        is_known.then_some(self.is_negated)
    }
}

impl Packet {
    fn has(&self, field: Field, value: &Value) -> Option<bool> {
        let is_word = |own: &str| match value {
            Value::Word(word) => Some(word == own),
            Value::Prefix(start) => Some(own.starts_with(start)),
            Value::Addresses(..)
            | Value::Numbers(..)
            | Value::Unread(_)
            | Value::OtherAddresses
            | Value::Unknown => None,
        };
        let is_number = |own: u64| match value {
            Value::Numbers(first, last) => Some((*first..=*last).contains(&own)),
            Value::Addresses(..)
            | Value::Word(_)
            | Value::Prefix(_)
            | Value::Unread(_)
            | Value::OtherAddresses
            | Value::Unknown => None,
        };
        let is_address = |own: Option<IpAddr>| match value {
            Value::Addresses(first, last) => match own {
                Some(own) => {
                    let subnet = self.subnet.filter(|it| it.contains(&own));
                    let own = subnet.unwrap_or_else(|| own.into());
                    let has_all = *first <= own.network() && own.broadcast() <= *last;
                    let has_none = *last < own.network() || own.broadcast() < *first;
                    (has_all || has_none).then_some(has_all)
                }
                // An unknown address belongs to a host in the cluster, so it is neither multicast nor loopback.
                None if first.is_multicast() || first.is_loopback() => Some(false),
                None if first.to_canonical() == IpAddr::from([127, 0, 0, 0]) => Some(false),
                None => None,
            },
            Value::OtherAddresses => own.map(|_| false),
            Value::Numbers(..)
            | Value::Word(_)
            | Value::Prefix(_)
            | Value::Unread(_)
            | Value::Unknown => None,
        };
        let is_link = |own: &Option<String>| match own {
            Some(own) => is_word(own),
            // An unknown link leads to other machines, so it is neither `lo` nor a link to containers.
            None => {
                let is_inner = |name: &str| is_of_engine(name) || name.starts_with(UPLINK_PREFIX);
                let is_local =
                    is_word("lo") == Some(true) || matches!(value, Value::Word(it) if is_inner(it));
                is_local.then_some(false)
            }
        };
        match (field, self.hook) {
            (Field::Version, _) => is_word(if self.is_v6 { "ipv6" } else { "ipv4" }),
            (Field::Source, _) => is_address(self.source),
            (Field::Destination, _) => is_address(self.destination),
            (Field::DestinationType, Hook::Input) => is_word("local"),
            // A sample packet with an unknown source comes from outside, for a published port. At `prerouting` it is
            // not translated yet, so its destination is an address of the host.
            (Field::DestinationType, Hook::Prerouting) if self.source.is_none() => is_word("local"),
            (Field::DestinationType, _) => is_word("unicast"),
            (Field::Protocol, _) => {
                is_word(self.protocol.name()).or_else(|| is_number(self.protocol.number().into()))
            }
            (Field::Port, _) => is_number(self.port?.into()),
            (Field::In, Hook::Output) | (Field::Out, Hook::Input | Hook::Prerouting) => Some(false),
            (Field::In, _) => is_link(&self.from_link),
            (Field::Out, _) => is_link(&self.to_link),
            (Field::State, _) if !STATES.iter().any(|it| is_word(it) == Some(true)) => None,
            (Field::State, _) => {
                let mut words = self.state.iter();
                words.try_fold(false, |has, word| Some(has || is_word(word)?))
            }
            (Field::Unknown, _) => None,
        }
    }
}

impl Rule {
    fn fits(&self, packet: &Packet) -> Option<bool> {
        let mut fits = Some(true);
        for one in &self.matches {
            match one.fits(packet) {
                Some(false) => return Some(false),
                Some(true) => {}
                None => fits = None,
            }
        }
        fits
    }
}

impl Chains {
    /// Returns these chains with the values that `search` finds in the sets that were not read.
    pub(super) fn with_elements(
        &self,
        mut search: impl FnMut(&Set) -> Vec<Value>,
    ) -> Cow<'_, Self> {
        let matches = self
            .0
            .values()
            .flat_map(|it| &it.rules)
            .flat_map(|it| &it.matches);
        if !matches
            .into_iter()
            .any(|it| matches!(it.values[..], [Value::Unread(_)]))
        {
            return Cow::Borrowed(self);
        }
        let mut chains = self.clone();
        let rules = chains.0.values_mut().flat_map(|it| &mut it.rules);
        for one in rules.flat_map(|it| &mut it.matches) {
            if let [Value::Unread(set)] = &one.values[..] {
                one.values = search(set);
            }
        }
        Cow::Owned(chains)
    }

    /// Returns the rule or policy that drops a packet, for each chain at its hook. The flag is true if the drop is
    /// certain.
    pub(super) fn droppers(&self, packet: &Packet) -> Vec<(Dropper, bool)> {
        let mut known = BTreeMap::new();
        let found = self.at_hook(packet).filter_map(|(name, chain)| {
            let mut outcomes = self.follow(name, packet, &mut known, 0);
            if outcomes.returns && chain.has_drop_policy {
                outcomes.droppers.insert(Dropper {
                    is_default: true,
                    chain: name.clone(),
                    rule: None,
                    is_direct: true,
                });
            }
            let may_pass =
                !outcomes.accepted.is_empty() || outcomes.returns && !chain.has_drop_policy;
            let likely = outcomes.droppers.into_iter();
            let likely = likely.max_by_key(|it| (it.is_direct, it.is_default))?;
            (likely.is_direct || !may_pass).then_some((likely, !may_pass))
        });
        found.collect()
    }

    /// Returns the destinations to which the NAT rules can translate a packet. `None` stands for an unchanged or
    /// unknown destination.
    pub(super) fn translations(&self, packet: &Packet) -> BTreeSet<Option<IpAddr>> {
        let mut known = BTreeMap::new();
        let chains = self.at_hook(packet).filter(|(_, it)| it.is_nat);
        let outcomes = chains.map(|(name, _)| self.follow(name, packet, &mut known, 0));
        outcomes.flat_map(|it| it.accepted).collect()
    }

    /// Returns true if any rule or policy can drop a packet, or change its hop limit.
    pub(super) fn may_disturb(&self, packet: &Packet) -> bool {
        let mut known = BTreeMap::new();
        self.at_hook(packet).any(|(name, chain)| {
            let outcomes = self.follow(name, packet, &mut known, 0);
            let meets_policy = outcomes.returns && chain.has_drop_policy;
            meets_policy || outcomes.has_new_hop_limit || !outcomes.droppers.is_empty()
        })
    }

    /// Returns the base chains that see a packet.
    fn at_hook(&self, packet: &Packet) -> impl Iterator<Item = (&String, &Chain)> {
        let sees = |it: &Chain| !it.is_nat || packet.state.contains(&"new");
        let chains = self.0.iter();
        chains.filter(move |(_, it)| it.hook == Some(packet.hook) && sees(it))
    }

    fn follow<'a>(
        &'a self,
        name: &'a str,
        packet: &Packet,
        known: &mut BTreeMap<&'a str, Outcomes>,
        depth: usize,
    ) -> Outcomes {
        if let Some(outcomes) = known.get(name) {
            return outcomes.clone();
        }
        let mut all = Outcomes::default();
        let Some(chain) = self.0.get(name).filter(|_| depth < DEPTH_MAX) else {
            all.accepted.insert(None);
            return all;
        };
        let mut reaches_end = true;
        for (number, rule) in (1..).zip(&chain.rules) {
            let fits = rule.fits(packet);
            if fits == Some(false) {
                continue;
            }
            let mut one = Outcomes::default();
            let mut continues = false;
            match &rule.verdict {
                Verdict::Continue => continues = true,
                Verdict::SetHopLimit => (continues, one.has_new_hop_limit) = (true, true),
                Verdict::Accept => one.accepted = [None].into(),
                Verdict::Translate(to) => one.accepted = [Some(*to)].into(),
                Verdict::Return => one.returns = true,
                Verdict::Drop => drop(one.droppers.insert(Dropper {
                    is_default: rule.matches.is_empty(),
                    chain: name.to_owned(),
                    rule: Some(number),
                    is_direct: true,
                })),
                Verdict::Goto(to) => one = self.follow(to, packet, known, depth + 1),
                Verdict::Jump(to) => {
                    one = self.follow(to, packet, known, depth + 1);
                    continues = std::mem::take(&mut one.returns);
                }
            }
            all.accepted.extend(one.accepted);
            all.has_new_hop_limit |= one.has_new_hop_limit;
            all.returns |= one.returns;
            all.droppers
                .extend(one.droppers.into_iter().map(|it| Dropper {
                    is_direct: it.is_direct && fits.is_some(),
                    ..it
                }));
            if fits.is_some() && !continues {
                reaches_end = false;
                break;
            }
        }
        all.returns |= reaches_end;
        known.insert(name, all.clone());
        all
    }
}
