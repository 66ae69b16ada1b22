//! Tokens with which other hosts join a cluster.

use std::fmt;
use std::net::{SocketAddr, TcpListener};
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::settings::address::read_host;
use libnetwork::keys::rotation::Ring;
use overlay_sync::relay::is_inner;
use prost::Message as _;

use super::home::Config;
use super::invitation::{self, Invitation};
use super::spelling;

/// Version of the format, the first character of a token.
const VERSION: char = '1';

/// A token or an invitation, with which a host joins.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
pub(super) enum Pass {
    Token(JoinToken),
    Invitation(Invitation),
}

/// Gossip keys and members of a cluster.
///
/// Its debug output hides the keys.
#[derive(Clone, Default, Eq, PartialEq, derive_more::Debug)]
#[debug("JoinToken {{ members: {members:?}, .. }}")]
pub(crate) struct JoinToken {
    /// Keys in base64, as in a key file. The first one encrypts.
    pub(crate) keys: Vec<String>,
    /// Addresses of members, with ports.
    pub(crate) members: Vec<String>,
    /// Second addresses of the members that have both IPv4 and IPv6. They have the other IP version than `members`.
    pub(super) others: Vec<String>,
    /// Names and further addresses that may lead to a member, with ports.
    pub(super) further: Vec<String>,
    /// Keys of the config file that should be equal on all hosts.
    pub(super) settings: Config,
    /// Ids of earlier keys of the cluster.
    pub(super) former: Vec<u32>,
    /// Id of a key that an unfinished rotation has yet to replace.
    pub(super) unreplaced: Option<u32>,
}

/// Content of a token. Newer versions can add fields.
#[derive(Clone, PartialEq, prost::Message)]
struct Data {
    #[prost(bytes = "vec", repeated, tag = "1")]
    keys: Vec<Vec<u8>>,
    #[prost(string, repeated, tag = "2")]
    members: Vec<String>,
    /// The shared settings as a JSON object, or empty.
    #[prost(string, tag = "3")]
    settings: String,
    /// Ids of earlier keys.
    #[prost(fixed32, repeated, tag = "4")]
    former: Vec<u32>,
    /// Addresses in the other IP version.
    #[prost(string, repeated, tag = "5")]
    others: Vec<String>,
    /// Names and further addresses.
    #[prost(string, repeated, tag = "6")]
    further: Vec<String>,
    /// Id of a key that an unfinished rotation has yet to replace.
    #[prost(fixed32, optional, tag = "7")]
    unreplaced: Option<u32>,
}

/// A token that cannot be used.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error(
        "the token is not complete: copy it again from the output of `networkdb token` on a host of the cluster"
    )]
    Incomplete,
    #[error(
        "the invitation is not complete: copy the whole line again, or run `networkdb invite` on a host of the cluster"
    )]
    IncompleteInvitation,
    #[error("the token is from a newer version of networkdb: install that version on this host")]
    NewerVersion,
}

impl JoinToken {
    /// Returns a token with the keys of a ring, and with no members and no settings.
    pub(super) fn of_ring(ring: &Ring) -> Self {
        Self {
            keys: ring.lines(),
            former: ring.former.clone(),
            unreplaced: ring.unreplaced(),
            ..Self::default()
        }
    }

    /// Returns the addresses of the members.
    pub(super) fn addrs(&self) -> impl Iterator<Item = SocketAddr> {
        self.members.iter().filter_map(|member| member.parse().ok())
    }

    /// Returns true if the token's issuer is behind a NAT, and so are all members that the issuer reaches. A new server
    /// must then wait until one of those members connects to it.
    pub(super) fn lacks_reachable_member(&self) -> bool {
        self.addrs().any(|it| is_inner(it.ip()))
    }

    /// Replaces `members` by the `further` addresses if every member address is also an address of this host, as when
    /// two private networks use the same addresses. Otherwise the new agent would contact only itself, and would
    /// consider itself the first host of a cluster.
    pub(super) fn leading_elsewhere(mut self) -> anyhow::Result<Self> {
        let host = read_host([])?;
        // A member address on this host leads to another agent if some program uses its port. So the address counts as
        // this agent's own only if the port is free.
        let is_own = |it: SocketAddr| host.find(it.ip()).is_some() && TcpListener::bind(it).is_ok();
        let is_other = |it: &String| !it.parse().is_ok_and(is_own);
        if !self.members.is_empty() && !self.members.iter().any(is_other) {
            self.members = self
                .further
                .iter()
                .filter(|it| is_other(it))
                .cloned()
                .collect();
            anyhow::ensure!(
                !self.members.is_empty(),
                "the token names only addresses of this host, so no other host can be contacted; nothing was changed. \
                 Run `networkdb invite` on a host that this one reaches. If that host has several addresses, select one first: \
                 networkdb up --advertise-addr IP|INTERFACE"
            );
        }
        Ok(self)
    }

    /// Switches to the members' addresses in the other IP version, if this host has a route only to those.
    pub(super) fn for_this_host(mut self) -> anyhow::Result<Self> {
        let has_route = |members: &[String]| {
            let addrs = members
                .iter()
                .filter_map(|it| it.parse::<SocketAddr>().ok());
            read_host(addrs.map(|it| it.ip())).map(|it| !it.routes.is_empty())
        };
        if !has_route(&self.members)? && has_route(&self.others)? {
            std::mem::swap(&mut self.members, &mut self.others);
        }
        Ok(self)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let data = Data::decode(bytes).ok()?;
        let is_usable = !data.keys.is_empty() && !data.members.is_empty();
        is_usable.then_some(Self {
            keys: data.keys.iter().map(|key| STANDARD.encode(key)).collect(),
            members: data.members,
            others: data.others,
            further: data.further,
            former: data.former,
            unreplaced: data.unreplaced,
            settings: match data.settings.as_str() {
                "" => Config::new(),
                text => serde_json::from_str(text).ok()?,
            },
        })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys.iter().filter_map(|key| STANDARD.decode(key).ok());
        let data = Data {
            keys: keys.collect(),
            members: self.members.clone(),
            others: self.others.clone(),
            further: self.further.clone(),
            former: self.former.clone(),
            unreplaced: self.unreplaced,
            settings: match self.settings.is_empty() {
                true => String::new(),
                false => serde_json::Value::from(self.settings.clone()).to_string(),
            },
        };
        f.write_str(&spelling::write(VERSION, data.encode_to_vec()))
    }
}

impl FromStr for Pass {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (version, data) = spelling::read(text);
        let data = data.as_deref();
        match version {
            Some(VERSION) => data
                .and_then(JoinToken::decode)
                .map(Self::Token)
                .ok_or(TokenError::Incomplete),
            Some(invitation::VERSION) => data
                .and_then(Invitation::decode)
                .map(Self::Invitation)
                .ok_or(TokenError::IncompleteInvitation),
            Some('3'..='9') => Err(TokenError::NewerVersion),
            Some(_) | None => Err(TokenError::Incomplete),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::secret::{has_secret, hide_secrets};
    use proptest::prelude::*;

    use super::*;

    impl FromStr for JoinToken {
        type Err = TokenError;

        fn from_str(text: &str) -> Result<Self, TokenError> {
            let Pass::Token(token) = text.parse()? else {
                panic!("an invitation")
            };
            Ok(token)
        }
    }

    fn token() -> JoinToken {
        JoinToken {
            keys: vec![STANDARD.encode([7; 32]), STANDARD.encode([255; 16])],
            members: vec!["10.0.0.1:7946".to_owned(), "[fd00::1]:7947".to_owned()],
            others: Vec::new(),
            further: vec!["host1.example.com:7947".to_owned()],
            settings: Config::from_iter([("data-path-port".to_owned(), 4_790.into())]),
            former: vec![1, u32::MAX],
            unreplaced: Some(7),
        }
    }

    #[test]
    fn token_round_trips_and_fits_into_a_shell() {
        let text = token().to_string();
        assert_eq!(format!(" {text}\n").parse(), Ok(token()));
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        assert!(text.bytes().all(is_plain), "{text}");
        assert!(!format!("{:?}", token()).contains("Bwc"));
    }

    #[test]
    fn token_is_read_as_people_copy_it() {
        let text = token().to_string();
        let (start, end) = text.split_at(40);
        for copy in [
            format!("networkdb up --join {text}\r\n"),
            format!("This host is up.\n\nsudo networkdb up --join={text}\nhost1$ "),
            format!("\u{feff}\"{text}\""),
            format!("\u{201c}{text}\u{201d}"),
            format!("'{start}\n  {end}'"),
            format!("{start}\\\n{end} --advertise-addr eth1"),
        ] {
            assert_eq!(copy.parse(), Ok(token()), "{copy}");
        }
    }

    #[test]
    fn token_of_86a5d80_is_read() {
        let text = include_str!("../../../../testkit/released/tests/86a5d80/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["09Pv7WaRjYdXRhSLqBAPmMDts+0sNNaTWz96VFP9WBs="]);
        assert_eq!(token.members, ["10.77.0.2:7947"]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_9e4c7d8_is_read_with_its_former_key() {
        let text = include_str!("../../../../testkit/released/tests/9e4c7d8/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["e1R5VNdSCP4nHWH/vXHDZAalnk3vilVWZ/ltd1zsJXg="]);
        assert_eq!(token.former, [0x2e4b_5614]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_9dcd6c27_is_read_with_both_ip_versions() {
        let text = include_str!("../../../../testkit/released/tests/9dcd6c27/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["gGoEApYgAMwseMCP6kfJvP2iiHzRjzbLOeqWpYxtUfs="]);
        assert_eq!(token.members[0], "10.77.0.2:7947");
        assert_eq!(token.others, ["[fd77::2]:7947", "[fd77::4]:7947"]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_9be56385_is_read() {
        let text = include_str!("../../../../testkit/released/tests/9be56385/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["nRA0jFIH0NyPHm/o9HRsuA2GrbO0Tp2l+Vd4P/vlPTI="]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_f92478e3_is_read() {
        let text = include_str!("../../../../testkit/released/tests/f92478e3/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["SnBJ6AseywQxb8wQ3SB3a6kakkJ5KLROXOwDYeTFvD4="]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_b3d71a64_is_read() {
        let text = include_str!("../../../../testkit/released/tests/b3d71a64/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["bjzHoLD5esebvcPPzBMc4cTwbS480nljQ/3eOtFGxIA="]);
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn token_of_bb8fc22c_is_read_with_the_settings_of_init() {
        let text = include_str!("../../../../testkit/released/tests/bb8fc22c/token.txt");
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.keys, ["j5BawtDkRqA5tbtCij4LT1N8wud3jZJ9sR97c+Fn+tY="]);
        assert_eq!(token.settings["diagnostic-changes"], "socket");
        assert_eq!(token.to_string(), text.trim());
    }

    #[test]
    fn each_damage_is_found() {
        let text = token().to_string();
        for length in 0..text.len() {
            assert!(text[..length].parse::<JoinToken>().is_err(), "{length}");
        }
        let newer = text.replacen('1', "3", 1);
        assert_eq!(newer.parse::<JoinToken>(), Err(TokenError::NewerVersion));
    }

    #[test]
    fn names_are_no_secrets() {
        for text in [
            "",
            "rack-1Chicago-datacenter-west-aggregation-01",
            "team1CiBuildRunnerLinuxAmd64LargePool",
            "2CentOS-Stream-Build-Machine.example.com:7947",
            "aGVsbG8gd29ybGQsIHRoaXMgaXMgMTAuMC4wLjE6Nzk0Nw",
            "e1R5VNdSCP4nHWH/vXHDZAalnk3vilVWZ/ltd1zsJXg=",
        ] {
            assert_eq!(hide_secrets(text), text);
        }
    }

    #[test]
    fn only_the_word_with_the_secret_is_hidden() {
        let text = format!("é={0},--{0}:7947 é", token());
        assert_eq!(hide_secrets(&text), "é=<secret>,--<secret>:7947 é");
    }

    proptest! {
        #[test]
        fn secret_is_recognized_as_long_as_a_part_has_it(key: [u8; 32]) {
            prop_assume!(!key[16..].is_ascii());
            let token = JoinToken { keys: vec![STANDARD.encode(key)], ..token() }.to_string();
            for end in 17..=token.len() {
                prop_assert!(has_secret(&format!("a,host-{}:1", &token[..end])), "{end}");
            }
            for start in 0..20 {
                prop_assert!(has_secret(&format!("host{}x", &token[start..])), "{start}");
            }
        }

        #[test]
        fn any_text_is_parsed_or_refused(text: String) {
            drop(text.parse::<JoinToken>());
            drop(format!("1{text}").parse::<JoinToken>());
            drop(format!("2{text}").parse::<Pass>());
        }
    }
}
