//! Compares the services of an overlay with its load balancer, and with the rules of published ports.

use std::collections::BTreeMap;
use std::net::IpAddr;

use base::quote::shell_word;

use super::super::kernel::{Balancer, Kernel, Rules, option};
use super::super::view::{Service, Tasks, View};
use super::{Found, inside};

/// A service with a VIP on this node.
#[derive(Clone, Copy, Debug)]
struct Balanced<'a> {
    name: &'a str,
    service: &'a Service,
    view: &'a View,
    balancer: &'a Balancer,
}

pub(super) fn compare(
    view: &View,
    (balancer, kernel): (&Balancer, &Kernel),
    tasks: Option<&Tasks>,
    found: &mut Found,
) {
    let services = view.services.iter().filter(|(_, it)| it.vip.is_some());
    for (name, service) in services.clone() {
        let balanced = Balanced {
            name,
            service,
            view,
            balancer,
        };
        balanced.redirections(&kernel.tasks, found);
        let Some(ipvs) = &balancer.ipvs else {
            let text = "the kernel has no IPVS, so its VIP and its published ports do not work";
            found.add(
                name,
                text.to_owned(),
                format!("modprobe ip_vs && {}", super::RESTART),
            );
            continue;
        };
        balanced.backends(ipvs.get(&service.mark), tasks, found);
        balanced.vip(found);
        balanced.ports(kernel.host.as_ref().map(|it| &it.rules), found);
    }
    for mark in balancer.ipvs.iter().flat_map(BTreeMap::keys) {
        if services.clone().all(|(_, it)| it.mark != *mark) {
            let text = format!("LB Index {mark} present in IPVS but missing in docker daemon");
            found.add(
                "",
                text,
                balancer.rules.command(&format!("ipvsadm -D -f {mark}")),
            );
        }
    }
}

impl Rules {
    /// Returns a command that runs in the namespace of these rules.
    fn command(&self, command: &str) -> String {
        self.namespace
            .as_ref()
            .map_or(command.to_owned(), |path| inside(path, command))
    }

    /// Returns true if no rule has all these options.
    fn lacks(&self, options: &[(&str, &str)]) -> bool {
        self.with(options).next().is_none()
    }

    fn change(&self, arguments: &str) -> String {
        self.command(&format!("{} {arguments}", self.program))
    }
}

impl Balanced<'_> {
    fn backends(
        self,
        held: Option<&BTreeMap<IpAddr, u32>>,
        tasks: Option<&Tasks>,
        found: &mut Found,
    ) {
        let mark = self.service.mark;
        let rules = &self.balancer.rules;
        let mut add = |text, arguments: String| {
            found.add(
                self.name,
                text,
                rules.command(&format!("ipvsadm {arguments}")),
            )
        };
        if held.is_none() {
            add(
                format!("LB Index {mark} present in docker daemon but missing in IPVS"),
                format!("-A -f {mark} -s rr"),
            );
        }
        for task in &self.service.tasks {
            let name = &task.name;
            let ip = task.ip;
            match held.and_then(|it| it.get(&ip)) {
                None => add(
                    format!("the IPVS backend of {name} at {ip} is missing"),
                    format!("-a -f {mark} -r {ip} -m -w 1"),
                ),
                // Weight 0 is normal for a task that is stopping, so report it only for a running task.
                Some(0) if tasks.is_some_and(|it| it.running.contains_key(task.id())) => {
                    add(
                        format!("the IPVS backend of {name} at {ip} has the weight 0"),
                        format!("-e -f {mark} -r {ip} -m -w 1"),
                    );
                }
                Some(_) => {}
            }
        }
        for ip in held.into_iter().flat_map(BTreeMap::keys) {
            if self.service.tasks.iter().all(|it| it.ip != *ip) {
                add(
                    format!("the IPVS backend {ip} is dead: no task has that address"),
                    format!("-d -f {mark} -r {ip}"),
                );
            }
        }
    }

    /// Returns the mark as `iptables-save` prints it.
    fn mark(self) -> String {
        format!("{:#x}/0xffffffff", self.service.mark)
    }

    /// Returns an address of the balancer with its interface: the address in the overlay if `is_in_network`, or else
    /// the one that faces the host.
    fn address(&self, is_in_network: bool) -> Option<(&IpAddr, &String)> {
        let own = self.view.containers.iter().find(|it| it.is_balancer())?;
        let mut all = self.balancer.addresses.iter();
        let interface = self.balancer.addresses.get(&own.ip)?;
        match is_in_network {
            true => all.find(|(ip, _)| **ip == own.ip),
            false => all.find(|(ip, name)| ip.is_ipv4() && !ip.is_loopback() && *name != interface),
        }
    }

    fn vip(self, found: &mut Found) {
        let (Some(vip), Some((own, interface))) = (self.service.vip, self.address(true)) else {
            return;
        };
        let rules = &self.balancer.rules;
        if !self.balancer.addresses.contains_key(&vip) {
            let repair = rules.command(&format!(
                "ip address add {vip}/32 dev {}",
                shell_word(interface)
            ));
            found.add(
                self.name,
                format!("the load balancer lacks its VIP {vip}"),
                repair,
            );
        }
        let to = format!("{vip}/32");
        let mark = self.mark();
        if rules.lacks(&[("-d", &to), ("--set-xmark", &mark)]) {
            let repair = format!(
                "-t mangle -A INPUT -d {to} -j MARK --set-mark {}",
                self.service.mark
            );
            found.add(
                self.name,
                format!("the MARK rule for its VIP {vip} is missing"),
                rules.change(&repair),
            );
        }
        let subnet = self.view.subnets.iter().find(|it| it.contains(own));
        let source = own.to_string();
        if let Some(subnet) = subnet
            && rules.lacks(&[("-j", "SNAT"), ("--to-source", &source)])
        {
            let repair = format!(
                "-t nat -A POSTROUTING -d {subnet} -m ipvs --ipvs -j SNAT --to-source {own}"
            );
            found.add(
                "",
                "the SNAT rule of the load balancer is missing".to_owned(),
                rules.change(&repair),
            );
        }
    }

    /// Returns the protocols for which `rules` lack a rule for a published port, quoted for a shell.
    ///
    /// Docker lists a port once for each protocol, but does not name the protocols. So Docker's list gives only the
    /// number of rules to expect. The missing protocols are taken from the rules for the same port in `others`, or else
    /// guessed in the order TCP, UDP, SCTP.
    fn lacking(
        self,
        port: u16,
        (rules, options): (&Rules, &[(&str, &str)]),
        others: &[Option<&Rules>],
    ) -> Vec<String> {
        let count = self.service.ports.iter().filter(|it| it.0 == port).count();
        let protocol = |rule: &Vec<String>| option(rule, "-p").map(str::to_owned);
        let held: Vec<String> = rules.with(options).filter_map(protocol).collect();
        let text = port.to_string();
        let of_port = [("--dport", text.as_str())];
        let seen = others
            .iter()
            .flatten()
            .flat_map(|it| it.with(&of_port))
            .filter_map(protocol);
        let mut lacking = Vec::new();
        for protocol in seen.chain(["tcp", "udp", "sctp"].map(str::to_owned)) {
            if held.len() + lacking.len() < count
                && !held.contains(&protocol)
                && !lacking.contains(&protocol)
            {
                lacking.push(protocol);
            }
        }
        lacking.iter().map(|it| shell_word(it)).collect()
    }

    fn ports(self, host: Option<&Rules>, found: &mut Found) {
        let rules = &self.balancer.rules;
        let mark = self.mark();
        for (port, _) in &self.service.ports {
            let text = port.to_string();
            let options = [("--dport", text.as_str()), ("--set-xmark", &mark)];
            for protocol in self.lacking(*port, (rules, &options), &[host]) {
                let mark = self.service.mark;
                let repair = format!(
                    "-t mangle -A PREROUTING -p {protocol} --dport {port} -j MARK --set-mark {mark}"
                );
                found.add(
                    self.name,
                    format!("the MARK rule for published port {port}/{protocol} is missing"),
                    rules.change(&repair),
                );
            }
            let (Some(host), Some((ip, _))) = (host, self.address(false)) else {
                continue;
            };
            let to = format!("{ip}:{port}");
            let options = [("--dport", text.as_str()), ("--to-destination", &to)];
            for protocol in self.lacking(*port, (host, &options), &[Some(rules)]) {
                let repair = format!(
                    "-t nat -I DOCKER-INGRESS -p {protocol} --dport {port} -j DNAT --to-destination {to}"
                );
                let text = format!(
                    "host iptables DNAT rule for port {port}/{protocol} -> ingress sandbox {to} missing"
                );
                found.add(self.name, text, host.change(&repair));
            }
        }
        if let Some(host) = host.filter(|_| !self.service.ports.is_empty())
            && host.lacks(&[("-A", "PREROUTING"), ("-j", "DOCKER-INGRESS")])
        {
            let repair =
                host.change("-t nat -I PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS");
            found.add(
                "",
                "the host does not pass packets to the chain DOCKER-INGRESS".to_owned(),
                repair,
            );
        }
    }

    /// Checks that each task on this node has the rule that redirects a published port to its target port.
    fn redirections(self, of_tasks: &BTreeMap<String, Rules>, found: &mut Found) {
        let tasks = self.service.tasks.iter();
        for (task, rules) in tasks.filter_map(|it| Some((it, of_tasks.get(&it.endpoint)?))) {
            for (port, target) in &self.service.ports {
                let text = port.to_string();
                let options = [("--dport", text.as_str()), ("-j", "REDIRECT")];
                for protocol in
                    self.lacking(*port, (rules, &options), &[Some(&self.balancer.rules)])
                {
                    let name = &task.name;
                    let ip = task.ip;
                    let repair = format!(
                        "-t nat -A PREROUTING -d {ip} -p {protocol} --dport {port} -j REDIRECT --to-port {target}"
                    );
                    let text = format!(
                        "the REDIRECT rule for published port {port}/{protocol} is missing in {name}"
                    );
                    found.add(self.name, text, rules.change(&repair));
                }
            }
        }
    }
}
