use serde_json::json;

use super::*;

/// Returns a file in the form of `export`.
fn read(text: &str) -> Value {
    let mut file = File::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    for service in &mut file.services {
        let rules = service.ports().unwrap().to_rules();
        service.ports = Vec::from_iter(rules.iter().map(|it| Ports::Text(it.to_string())));
    }
    json!(file)
}

#[test]
fn spellings_of_a_network_are_read_alike() {
    let expected = json!({
        "name": "a", "subnets": ["10.9.0.0/24", "fd09::/64"], "enable_ipv4": true, "ip_ranges": ["10.9.0.128/25"],
        "gateways": ["10.9.0.9"], "aux_addresses": {"r": "10.9.0.2", "s": "10.9.0.3"}, "mtu": 1300, "encrypted": true,
        "isolated": "watch", "discovery_prefixes": ["b.", "c."], "labels": {"empty": "", "v": "1.10"},
    });
    let of_flags = "
networks:
- name: a
  subnet: fd09::/64, 10.9.0.0/24
  ipv4: yes
  ip-range: 10.9.0.128/25
  gateway: 10.9.0.9
  aux-address: r=10.9.0.2,s=10.9.0.3
  mtu: '1300'
  encrypted: true
  isolated: watch
  discovery-prefix: b.,c.
  label: [empty, v=1.10]
  driver: overlay
  icc: true";
    let of_compose = "
x-ours: &ours {driver: networkdb, attachable: true, external: false, name: other}
networks:
  key:
    <<: *ours
    name: a
    x-note: {any: [thing]}
    mtu: 1300
    driver_opts: {com.docker.network.driver.mtu: 1300, encrypted: '', networkdb.isolated: watch, discovery-prefix: 'b.,c.'}
    labels: {empty: , v: 1.10}
    ipam:
      driver: default
      options: {}
      config:
      - {subnet: 10.9.0.0/24, ip_range: 10.9.0.128/25, gateway: 10.9.0.9, aux_addresses: {r: 10.9.0.2, s: 10.9.0.3}}
      - subnet: fd09::/64";
    let of_json = json!({"networks": [expected]}).to_string();
    for text in [
        of_flags,
        of_compose,
        &of_json,
        &of_json.replace("\"1.10\"", "1.10"),
    ] {
        assert_eq!(read(text)["networks"], json!([expected]), "{text}");
    }
}

#[test]
fn network_needs_no_body() {
    for text in [
        "a",
        "[a]",
        "{a: }",
        "{a: {}}",
        "\n  a:\n    ipam:\n    labels:\n    subnet:",
    ] {
        let file = read(&format!("networks: {text}"));
        assert_eq!(file["networks"], json!([{"name": "a"}]), "{text}");
    }
}

#[test]
fn spellings_of_a_service_are_read_alike() {
    let expected = read(
        "services: [{name: s, network: a, aliases: [w, x], ports: ['[fd00::1]:53:54/udp', '80:81', '90-91:92-93']}]",
    );
    for body in [
        "network: a, alias: 'w,x', publish: '[fd00::1]:53:54/udp,80:81,90-91:92-93'",
        "networks: {default: {aliases: [w, x]}}, publish: ['[fd00::1]:53:54/udp', 'published=80,target=81', 90-91:92-93]",
        "aliases: [w, x], deploy: {endpoint_mode: vip}, ports: [{host_ip: 'fd00::1', published: '53', target: 54, protocol: UDP}, \
         {published: 80, target: '81', mode: ingress}, {published: 90-91, target: 92-93}]",
    ] {
        let file = read(&format!(
            "networks: {{default: {{name: a}}}}\nservices: {{s: {{{body}}}}}"
        ));
        assert_eq!(file["services"], expected["services"], "{body}");
    }
}

#[test]
fn port_of_the_api_keeps_its_name() {
    let port =
        json!({"name": "http", "protocol": "tcp", "target_port": 80, "published_port": 8080});
    let file =
        json!({"networks": [], "services": [{"name": "s", "network": "a", "ports": [port]}]});
    assert_eq!(json!(File::parse(&file.to_string()).unwrap()), file);
}

#[test]
fn published_port_0_becomes_the_short_form_that_is_refused() {
    let parse = |port| File::parse(&format!("services: {{s: {{network: a, ports: [{port}]}}}}"));
    for port in ["'0:80'", "{published: 0, target: 80}"] {
        let file = json!(parse(port).unwrap());
        let text = file["services"][0]["ports"][0].as_str().unwrap();
        assert!(text.starts_with("0:80"), "{port}: {text}");
    }
}

#[test]
fn contradiction_or_key_without_meaning_is_an_error() {
    let of_networks = [
        (
            "subnet: 10.1.0.0/24, ipam: {config: [{subnet: 10.2.0.0/24}]}",
            "`subnet` and `ipam.config`",
        ),
        (
            "mtu: 1300, driver_opts: {com.docker.network.driver.mtu: 1400}",
            "different values",
        ),
        (
            "isolated: false, driver_opts: {isolated: true}",
            "different values",
        ),
        ("labels: [a=1, a=2]", "two values"),
        (
            "subnet: 'fd00::/64', enable_ipv6: false",
            "has an IPv6 subnet",
        ),
        ("enable_ipv4: false", "needs `enable_ipv6"),
        ("discovery: false, discovery-prefix: a.", "has prefixes"),
        ("driver: bridge", "`driver` must be"),
        ("external: true", "`external`"),
        ("icc: false", "isolated"),
        ("driver_opts: {encrypted: false}", "is not true"),
        (
            "driver_opts: {com.docker.network.bridge.name: br0}",
            "bridge.name`",
        ),
        ("ipam: {options: {a: b}}", "`options`"),
        ("ipam: {config: [{mtu: 1}]}", "`mtu`"),
    ];
    let of_services = [
        (
            "ports: ['80:80'], publish: '81:80'",
            "`ports` and `publish`",
        ),
        ("networks: b", "`network` and `networks`"),
        ("networks: [a, b]", "exactly one"),
        ("networks: {a: {ipv4_address: 10.1.0.2}}", "`ipv4_address`"),
        ("image: nginx", "`image`"),
        ("deploy: {replicas: 2}", "`replicas`"),
        ("alias: 7", "alias: [www]"),
        ("ports: [{target: 80}]", "`published` is missing"),
        (
            "ports: [{published: 80, target: 80, mode: host}]",
            "must be ingress",
        ),
        (
            "ports: [{published: 80, target: 80, app_protocol: http}]",
            "`app_protocol`",
        ),
    ];
    let of_networks = of_networks.map(|(body, it)| (format!("networks: {{a: {{{body}}}}}"), it));
    let of_services =
        of_services.map(|(body, it)| (format!("services: {{s: {{network: a, {body}}}}}"), it));
    let of_files = [
        ("name: project", "`name`"),
        ("services: [s]", "`network` is missing"),
        ("networks: [{mtu: 1300}]", "`name` is missing"),
        (
            r#"{"networks": {"a": {"labels": {"n": 1}, "b": 2}}}"#,
            "`b`",
        ),
        (r#"{"networks": [{"name": "a", "name": "b"}]}"#, "twice"),
    ];
    let of_files = of_files.map(|(text, it)| (text.to_owned(), it));
    for (text, reason) in of_networks.into_iter().chain(of_services).chain(of_files) {
        let error = File::parse(&text).unwrap_err();
        assert!(error.contains(reason), "{text}: {error}");
    }
}
