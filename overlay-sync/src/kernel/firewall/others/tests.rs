use proptest::prelude::*;
use serde_json::json;

use super::*;

fn packet(port: u16, source: Option<&str>) -> Packet {
    Packet {
        hook: Hook::Input,
        is_v6: false,
        source: source.map(|ip| ip.parse().unwrap()),
        destination: None,
        subnet: None,
        protocol: Protocol::Udp,
        port: Some(port),
        from_link: Some("eth0".to_owned()),
        to_link: None,
        state: &["new"],
    }
}

/// Returns the chain and the rule that drop a packet, and true if that is certain.
fn judge(chains: &Chains, packet: &Packet) -> Option<(String, Option<usize>, bool)> {
    let (dropper, is_certain) = chains.droppers(packet).pop()?;
    Some((dropper.chain, dropper.rule, is_certain))
}

fn filter(policy: &str, rules: &str) -> Chains {
    iptables::parse(&format!("-P INPUT {policy}\n-N own\n{rules}"))
}

#[test]
fn policy_drops_what_no_rule_accepts() {
    let chains = filter(
        "DROP",
        r#"-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -m limit --limit 3/min -j LOG --log-prefix "a \" -j ACCEPT"
-A INPUT -i eth+ -j own
-A own -s 10.0.0.0/8 -p udp -m multiport --dports 1,5:9 -m comment --comment "-j DROP" -j ACCEPT
-A own ! -p udp -j ACCEPT"#,
    );
    let policy = |is_certain| Some(("INPUT".to_owned(), None, is_certain));
    assert_eq!(judge(&chains, &packet(7, Some("10.1.1.1"))), None);
    assert_eq!(judge(&chains, &packet(2, Some("10.1.1.1"))), policy(true));
    assert_eq!(judge(&chains, &packet(7, Some("11.1.1.1"))), policy(true));
    assert_eq!(judge(&chains, &packet(7, None)), policy(false));
    assert_eq!(judge(&chains, &packet(2, None)), policy(true));
}

#[test]
fn rule_that_is_not_understood_blames_nothing() {
    let banned = "-A INPUT -m set --match-set banned src -j DROP";
    assert_eq!(judge(&filter("ACCEPT", banned), &packet(7, None)), None);
    let closed = format!("{banned}\n-A INPUT -p udp -m udp --dport 7 -j REJECT");
    let found = judge(&filter("ACCEPT", &closed), &packet(7, None));
    assert_eq!(found, Some(("INPUT".to_owned(), Some(2), true)));
}

#[test]
fn goto_does_not_come_back() {
    let rules = |verb| format!("-A INPUT {verb} own\n-A INPUT -j DROP\n-A own -j RETURN");
    assert_eq!(
        judge(&filter("ACCEPT", &rules("-g")), &packet(7, None)),
        None
    );
    assert!(judge(&filter("ACCEPT", &rules("-j")), &packet(7, None)).is_some());
}

#[test]
fn sets_and_maps_of_nftables_are_followed() {
    let rule = |chain: &str, expr| json!({"rule": {"family": "inet", "table": "t", "chain": chain, "expr": expr}});
    let port = |protocol: &str, right| json!({"match": {"op": "==", "left": {"payload": {"protocol": protocol, "field": "dport"}}, "right": right}});
    let states = json!([["established", {"accept": null}], ["new", {"jump": {"target": "own"}}]]);
    let objects = [
        json!({"table": {"family": "inet", "name": "t"}}),
        json!({"set": {"family": "inet", "table": "t", "name": "open", "elem": [1, {"range": [5, 9]}]}}),
        json!({"chain": {"family": "inet", "table": "t", "name": "in", "type": "filter", "hook": "input", "policy": "accept"}}),
        json!({"chain": {"family": "inet", "table": "t", "name": "own"}}),
        rule(
            "in",
            json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": states}}}]),
        ),
        rule(
            "own",
            json!([port("udp", json!("@open")), {"counter": null}, {"accept": null}]),
        ),
        rule("own", json!([port("tcp", json!(2)), {"accept": null}])),
        rule("own", json!([{"reject": null}])),
    ];
    let (_, chains) = nftables::parse(&objects).pop_first().unwrap();
    assert_eq!(judge(&chains, &packet(7, None)), None);
    let found = judge(&chains, &packet(2, None));
    assert_eq!(found, Some(("own".to_owned(), Some(3), true)));
}

#[test]
fn rule_against_link_local_addresses_is_an_obstacle_for_services() {
    let obstacles = |rules: &str| {
        let mut all = OtherRules::default();
        let chains = iptables::parse(&format!("-P FORWARD ACCEPT\n-N own\n{rules}"));
        all.add(Owner::Iptables("iptables"), Some(false), chains);
        let packet = Packet {
            hook: Hook::Forward,
            destination: Some(UplinkNumber::default().inner(false)),
            ..packet(80, None)
        };
        let found = OtherRules::judge(
            &all.with_addresses([&packet].into_iter()),
            &Traffic::Translated(UPLINK_RANGES[0].parse().unwrap()),
            &packet,
        );
        Vec::from_iter(found.into_iter().map(|it| (it.chain, it.rule)))
    };
    let rules = "-A FORWARD -d 169.254.0.0/16 -j own\n-A own -d 169.254.169.254 -j ACCEPT\n-A own -j REJECT";
    assert_eq!(obstacles(rules), [("own".to_owned(), Some(2))]);
    assert_eq!(obstacles("-A FORWARD -d 169.254.169.254 -j DROP"), []);
    assert_eq!(obstacles("-A FORWARD -i eth0 -j DROP"), []);
}

proptest! {
    #[test]
    fn any_rules_are_judged(rules in "(-A (INPUT|own)( (-j|-g|!|-p|-m|--dport|own|INPUT|7|:|\"|é)){0,6}\n){0,6}") {
        judge(&filter("DROP", &rules), &packet(7, None));
    }
}
