//! The steps that the remedies of several findings share.

use libnetwork::fault::remedy::{ANY, Advice, THEN, run, tell};

/// A remedy step whose action and command the judge passes as arguments.
pub(super) const GIVEN: Advice = tell("{action}").run("{command}");

/// The step that starts a stopped agent. `config check` runs first, because `up` alone would create a second cluster on
/// a rebuilt host.
pub(super) const START: Advice = run("networkdb config check && networkdb up").on("{host}");
pub(super) const INVITE: Advice =
    run("networkdb invite").when("if NetworkDB was reinstalled there, or its state was erased");
pub(super) const PASTE: Advice = tell("paste the printed command").when(THEN).on("{host}");
pub(super) const LEAVE_OWN: Advice =
    run("networkdb leave").when("if it has created a cluster of its own by mistake");

/// The next three steps reconnect hosts that run at addresses which the other members do not know. The argument `own`
/// is the address of this host, and is empty behind a NAT.
pub(super) const ADVERTISE: Advice = run("networkdb up --advertise-addr NEW")
    .when("if the public address of {me} has changed")
    .only("is_translated");
pub(super) const CALL_THIS: Advice = run("networkdb up --peer {own}")
    .when("if an address has changed")
    .on("{host}")
    .only("own");
pub(super) const CALL_SERVER: Advice = run("networkdb up --peer SERVER")
    .when("if the server has a new address")
    .on("each host behind a NAT")
    .unless("own");
pub(super) const USE_RELAYS: Advice = run("networkdb up --relay")
    .when("if a host runs that has no direct path to this one")
    .on("the hosts with --relay=false")
    .only("lacks_relay");
pub(super) const GIVE_PATH: Advice = tell("give it a direct path, or a privileged container")
    .when("if a host has the note about its user namespace")
    .only("lacks_relay");
pub(super) const PRUNE: Advice = run("networkdb node prune")
    .when("only if they will not return")
    .on(ANY);

/// The step for a rule of this host that may close a port on which another host is silent.
pub(super) const OPEN_OWN: Advice = GIVEN
    .when("if a rule of {me} closes the port")
    .only("command");

/// The next three steps apply if there is no such rule.
pub(super) const OPEN: Advice = tell("open it there")
    .when("if a firewall between the hosts, such as a security group, closes {ports}")
    .unless("command");
pub(super) const ASK_OTHER: Advice = run("networkdb status")
    .when("if its own firewall does")
    .on("{host}")
    .unless("command");

pub(super) const SHOW_RULES: Advice = run("nft list ruleset | grep -E 'table|chain|drop|reject'")
    .when("if neither does, to see the rules of {me}")
    .unless("command");

pub(super) const AWAIT_SHIM: Advice =
    tell("wait, because the agent starts another one").unless("stuck");
pub(super) const READ_SHIM_LOG: Advice = run("{log}").when("if this lasts").unless("stuck");
pub(super) const KILL_SHIM: Advice = run("{kill}")
    .when("if the agent cannot kill it ({stuck})")
    .only("stuck");

pub(super) const CHOOSE_ENCRYPTION: Advice =
    run("networkdb up --encrypted").when("to go on without them, with encrypted networks");
pub(super) const CORRECT_LAYOUT: Advice =
    tell("correct its layout in the config file").run("kill -HUP {pid}");
pub(super) const DELETE: Advice = run("{request}").on(ANY);
pub(super) const DELETE_UNUSED: Advice = DELETE.when("when it is no longer used");
pub(super) const RAISE: Advice =
    run("sysctl -w {setting} && echo {setting} >>/etc/sysctl.d/90-networkdb.conf")
        .when("outside of any container");
pub(super) const RESTART_DOCKER: Advice = run("systemctl restart docker")
    .when("to restore Docker's rules (this stops containers, unless live-restore is on)");
pub(super) const SHOW_LOAD: Advice = run("top -b -n 1 | head -n 15; nstat -asz 'Udp*Errors'")
    .when("if it stalls, or the network to it loses packets");
