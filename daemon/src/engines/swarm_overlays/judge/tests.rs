use std::path::PathBuf;

use overlay_sync::kernel::{FdbRow, NeighbourRow};
use serde_json::json;

use super::super::kernel::{Balancer, Host, Rules, parse_ipvs};
use super::super::view::Overlay;
use super::*;

/// A manager with one of two tasks of `web` in the ingress network.
struct Node {
    view: View,
    kernel: Kernel,
    tasks: Tasks,
}

const IPVS: &str = "IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
  -> RemoteAddress:Port Forward Weight ActiveConn InActConn
FWM  00000100 rr
  -> 0A000006:0000      Masq    1      0          0
  -> 0A000005:0000      Masq    1      0          0
";
const OF_BALANCER: &str =
    "-A PREROUTING -p udp -m udp --dport 8080 -j MARK --set-xmark 0x100/0xffffffff
-A INPUT -d 10.0.0.4/32 -j MARK --set-xmark 0x100/0xffffffff
-A POSTROUTING -d 10.0.0.0/24 -m ipvs --ipvs -j SNAT --to-source 10.0.0.2";
const OF_HOST: &str = "-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS
-A DOCKER-INGRESS -p udp -m udp --dport 8080 -j DNAT --to-destination 172.18.0.2:8080";
const OF_TASK: &str =
    "-A PREROUTING -d 10.0.0.6/32 -p udp -m udp --dport 8080 -j REDIRECT --to-ports 80";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn view() -> View {
    let task = |name, endpoint, ip, host| json!({"Name": name, "EndpointID": endpoint, "EndpointIP": ip, "Info": {"Host IP": host}});
    let found = json!({
        "IPAM": {"Config": [{"Subnet": "10.0.0.0/24"}]},
        "Containers": {
            "beaa": {"Name": "web.2.b", "EndpointID": "e2", "IPv4Address": "10.0.0.6/24"},
            "ingress-sbox": {"Name": "ingress-endpoint", "EndpointID": "e0", "IPv4Address": "10.0.0.2/24"},
        },
        "Services": {
            "": {"VIP": "<nil>", "Ports": [], "LocalLBIndex": 0, "Tasks": [task("ingress-endpoint", "e0", "10.0.0.2", "192.0.2.1")]},
            "web": {"VIP": "10.0.0.4", "Ports": ["Target: 80, Publish: 8080"], "LocalLBIndex": 256, "Tasks": [
                task("web.1.a", "e1", "10.0.0.5", "192.0.2.2"), task("web.2.b", "e2", "10.0.0.6", "192.0.2.1"),
            ]},
        },
    });
    let (id, name) = ("of5nkuuojk".to_owned(), "ingress".to_owned());
    let network = Overlay {
        id,
        name,
        is_ingress: true,
    };
    View::new(&network, serde_json::from_value(found).unwrap()).unwrap()
}

impl Node {
    fn healthy() -> Self {
        let (mut tunnel, mac) = (Tunnel::default(), mac_of(ip("10.0.0.5")));
        (tunnel.name, tunnel.gateways) =
            ("vxlan0".to_owned(), vec!["10.0.0.1/24".parse().unwrap()]);
        let (is_ours, is_permanent, has_extras, vtep) = (false, true, false, ip("192.0.2.2"));
        tunnel.neighbours.insert(
            ip("10.0.0.5"),
            NeighbourRow {
                mac,
                is_ours,
                is_permanent,
            },
        );
        tunnel.fdb.insert(
            mac.unwrap(),
            FdbRow {
                vtep,
                is_ours,
                is_permanent,
                has_extras,
            },
        );
        let rules = |text, namespace: Option<&str>| Rules {
            namespace: namespace.map(PathBuf::from),
            ..Rules::parse("iptables", text)
        };
        let addresses = [
            ("10.0.0.2", "eth0"),
            ("10.0.0.4", "eth0"),
            ("127.0.0.1", "lo"),
            ("172.18.0.2", "eth1"),
        ];
        let kernel = Kernel {
            tunnels: Some(("ns".into(), vec![tunnel])),
            balancer: Some(Balancer {
                addresses: addresses
                    .map(|(text, name)| (ip(text), name.to_owned()))
                    .into(),
                ipvs: Some(parse_ipvs(IPVS)),
                rules: rules(OF_BALANCER, Some("lb")),
            }),
            host: Some(Host {
                tunnels: vec!["vx-mine".to_owned()],
                rules: rules(OF_HOST, None),
            }),
            tasks: [("e2".to_owned(), rules(OF_TASK, Some("task")))].into(),
            missing: Vec::new(),
        };
        let tasks = Tasks {
            running: ["a", "b"]
                .map(|id| (id.to_owned(), "web".to_owned()))
                .into(),
            alive: ["a", "b"].map(str::to_owned).into(),
            waiting: BTreeSet::new(),
        };
        Self {
            view: view(),
            kernel,
            tasks,
        }
    }

    fn tunnel(&mut self) -> &mut Tunnel {
        &mut self.kernel.tunnels.as_mut().unwrap().1[0]
    }

    fn balancer(&mut self) -> &mut Balancer {
        self.kernel.balancer.as_mut().unwrap()
    }

    fn host(&mut self) -> &mut Host {
        self.kernel.host.as_mut().unwrap()
    }

    fn backends(&mut self) -> &mut BTreeMap<IpAddr, u32> {
        self.balancer()
            .ipvs
            .as_mut()
            .unwrap()
            .get_mut(&256)
            .unwrap()
    }

    fn found(&self) -> Vec<String> {
        let all = differences(&self.view, &self.kernel, Some(&self.tasks));
        all.iter()
            .map(|it| format!("{}; {}", it.text, it.repair))
            .collect()
    }
}

/// Asserts that a fault causes one difference, which has these texts.
#[track_caller]
fn finds<T>(cause: impl FnOnce(&mut Node) -> T, text: &str, repair: &str) {
    let mut node = Node::healthy();
    drop(cause(&mut node));
    let found = node.found();
    assert!(
        found.len() == 1 && found[0].contains(text) && found[0].contains(repair),
        "{found:#?}"
    );
}

#[test]
fn healthy_node_and_stopping_task_are_no_difference() {
    let mut node = Node::healthy();
    assert_eq!(node.found(), [""; 0]);
    node.tasks.running.remove("a");
    node.backends().insert(ip("10.0.0.5"), 0);
    assert_eq!(node.found(), [""; 0]);
}

#[test]
fn forwarding_is_compared() {
    let repair = "nsenter --net=ns bridge fdb replace 02:42:0a:00:00:05 dev vxlan0 dst 192.0.2.2 self permanent";
    finds(
        |it| it.tunnel().fdb.clear(),
        "forwarding entry of web.1.a at 10.0.0.5 is missing",
        repair,
    );
    finds(
        |it| {
            it.tunnel()
                .fdb
                .values_mut()
                .for_each(|it| it.is_permanent = false)
        },
        "is missing",
        repair,
    );
    finds(
        |it| {
            it.tunnel()
                .fdb
                .values_mut()
                .for_each(|it| it.vtep = ip("192.0.2.9"))
        },
        "leads to 192.0.2.9, not",
        repair,
    );
    let (repair, other) = (
        "ip neigh replace 10.0.0.5 lladdr 02:42:0a:00:00:05",
        mac_of(ip("10.0.0.9")),
    );
    finds(
        |it| it.tunnel().neighbours.clear(),
        "neighbour entry of web.1.a at 10.0.0.5 is missing",
        repair,
    );
    finds(
        |it| {
            it.tunnel()
                .neighbours
                .values_mut()
                .for_each(|it| it.mac = other)
        },
        "has 02:42:0a:00:00:09",
        repair,
    );
    let row = Node::healthy().tunnel().neighbours[&ip("10.0.0.5")];
    finds(
        |it| it.tunnel().neighbours.insert(ip("10.0.0.6"), row),
        "is on this node",
        "ip neigh del 10.0.0.6",
    );
    finds(
        |it| it.host().tunnels.push("vx-001001-dxar0".into()),
        "file exists",
        "ip link delete vx-001001-dxar0",
    );
}

#[test]
fn balancer_is_compared() {
    finds(
        |it| it.backends().insert(ip("10.0.0.9"), 1),
        "10.0.0.9 is dead",
        "--net=lb ipvsadm -d -f 256 -r 10.0.0.9",
    );
    finds(
        |it| it.backends().remove(&ip("10.0.0.5")),
        "of web.1.a at 10.0.0.5 is missing",
        "-a -f 256 -r 10.0.0.5",
    );
    finds(
        |it| it.backends().insert(ip("10.0.0.5"), 0),
        "weight 0",
        "-e -f 256 -r 10.0.0.5",
    );
    finds(
        |it| it.balancer().ipvs.as_mut().unwrap().insert(7, [].into()),
        "LB Index 7",
        "-D -f 7",
    );
    finds(|it| it.balancer().ipvs = None, "no IPVS", "modprobe");
    finds(
        |it| it.balancer().addresses.remove(&ip("10.0.0.4")),
        "lacks its VIP",
        "add 10.0.0.4/32 dev eth0",
    );
    finds(
        |it| it.balancer().rules.all.remove(1),
        "MARK rule for its VIP",
        "-d 10.0.0.4/32 -j MARK --set-mark 256",
    );
    finds(
        |it| it.balancer().rules.all.remove(2),
        "SNAT",
        "--to-source 10.0.0.2",
    );
}

#[test]
fn missing_rule_of_a_port_gets_the_protocol_of_the_others() {
    finds(
        |it| it.balancer().rules.all.remove(0),
        "MARK rule for published port 8080/udp",
        "-p udp --dport 8080",
    );
    finds(
        |it| it.host().rules.all.remove(1),
        "DNAT rule for port 8080/udp",
        "; iptables -t nat -I DOCKER-INGRESS -p udp",
    );
    finds(
        |it| it.host().rules.all.remove(0),
        "chain DOCKER-INGRESS",
        "-I PREROUTING",
    );
    finds(
        |it| it.kernel.tasks.get_mut("e2").unwrap().all.clear(),
        "8080/udp is missing in web.2.b",
        "--to-port 80",
    );
}

#[test]
fn names_and_addresses_are_compared() {
    finds(
        |it| it.tasks.running.insert("c".into(), "a b".into()),
        "task c runs",
        "update --force 'a b'",
    );
    finds(
        |it| it.tasks.alive.remove("a"),
        "web.1.a at 10.0.0.5 has ended",
        RESTART,
    );
    finds(
        |it| it.tasks.waiting.insert("web".into()),
        "get no address",
        "on the leader",
    );
    finds(
        |it| it.view.subnets = vec!["10.0.0.0/30".parse().unwrap()],
        "pool is empty",
        "network create",
    );
    let twice = |node: &mut Node| {
        let tasks = &mut node.view.services.get_mut("web").unwrap().tasks;
        let (name, endpoint) = ("web.3.a".to_owned(), "e3".to_owned());
        tasks.push(Task {
            name,
            endpoint,
            ..tasks[0].clone()
        });
    };
    finds(
        twice,
        "10.0.0.5 is used twice, by web.1.a and web.3.a",
        "update --force web",
    );
}
