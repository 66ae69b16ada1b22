//! Command line: the flags of Docker's program, and additional ones.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use diagnostic::{ClientFiles, flags};

const USAGE: &str =
    "diagnosticClient [-ip HOST] [-port PORT] [-net NID [-t sd|overlay] [-r] [-a]] [-v]
                        [-token-file FILE] [-cacert FILE [-cert FILE -key FILE]]";

const NOTES: &str = "\
Flags take one or two dashes, and their values follow a space or `=`. Parsing stops at the first argument that is not a
flag. Log lines go to stderr. Exit codes: 0 success, 1 any error.

-a requires DIND_CLIENT in the environment, because leaving a network interrupts the data path of a live daemon. It
stops if the node has entries of the network already.

Examples:
  diagnosticClient -net ljsmtvd6kwa2395kofyf19vvx -t overlay -v
      lists the peers and entries of a network on the node of this machine, and warns about entries without an owner
  diagnosticClient -ip 192.0.2.11 -cacert ca.pem -token-file token -net ljsmtvd6kwa2395kofyf19vvx -t sd -r
      offers to delete such entries from the service discovery table of a remote node with TLS and tokens";

/// Lists the peers of a node and checks the owners of table entries.
#[derive(Debug, Parser)]
#[command(name = "diagnosticClient", override_usage = USAGE, after_help = NOTES)]
pub(crate) struct Args {
    /// Address or host name of the diagnostic server
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1")]
    pub(crate) ip: String,
    /// Port of the diagnostic server
    #[arg(long, value_name = "PORT", default_value_t = 2000)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: u16,
    /// Full id of the network to check
    #[arg(long = "net", value_name = "NID", default_value = "")]
    #[arg(hide_default_value = true)]
    pub(crate) network: String,
    /// Table to check: service discovery (sd) or peers of the overlay driver (overlay)
    #[arg(short, value_name = "sd|overlay", default_value = "")]
    #[arg(hide_default_value = true, hide_possible_values = true)]
    pub(crate) table: Table,
    /// Offer to delete entries whose owner is not attached to the network
    #[arg(short)]
    pub(crate) remediate: bool,
    /// Join the network before the check and leave it afterwards; see below
    #[arg(short = 'a')]
    pub(crate) join: bool,
    /// Log debug lines
    #[arg(short)]
    pub(crate) verbose: bool,
    /// Token file; its first token is sent with every request
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Certificate authorities for the server's certificate, PEM; enables TLS
    #[arg(long = "cacert", value_name = "FILE")]
    pub(crate) roots: Option<PathBuf>,
    /// Client certificate, PEM
    #[arg(long = "cert", value_name = "FILE", requires_all = ["key", "roots"])]
    pub(crate) certificate: Option<PathBuf>,
    /// Private key of the client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "certificate")]
    pub(crate) key: Option<PathBuf>,
    /// Arguments after the flags, which Docker's program ignores, too
    #[arg(hide = true, trailing_var_arg = true)]
    pub(crate) ignored: Vec<OsString>,
}

/// A table that can be checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Table {
    #[value(name = "", hide = true)]
    None,
    #[value(name = "sd")]
    Endpoints,
    #[value(name = "overlay")]
    Peers,
}

impl Args {
    /// Parses the arguments; the first is the program name.
    pub(crate) fn read(args: impl Iterator<Item = OsString>) -> Result<Self, clap::Error> {
        let args: Self = flags::parse(args)?;
        if args.table != Table::None && args.network.is_empty() {
            return Err(Self::command().error(ErrorKind::InvalidValue, "-t needs -net"));
        }
        Ok(args)
    }

    /// Returns the TLS files, or `None` without TLS.
    pub(crate) fn tls(&self) -> Option<ClientFiles> {
        let roots = self.roots.clone()?;
        let identity = self.certificate.clone().zip(self.key.clone());
        Some(ClientFiles { roots, identity })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(args: &[&str]) -> Result<Args, clap::Error> {
        let args = std::iter::once("diagnosticClient").chain(args.iter().copied());
        Args::read(args.map(OsString::from))
    }

    #[test]
    fn flags_are_well_formed() {
        Args::command().debug_assert();
    }

    #[test]
    fn defaults_match_docker() {
        let args = read(&[]).unwrap();
        assert_eq!((args.ip.as_str(), args.port), ("127.0.0.1", 2000));
        assert_eq!((args.network.as_str(), args.table), ("", Table::None));
        assert!(!args.remediate && !args.join && !args.verbose);
        assert_eq!(args.tls(), None);
    }

    #[test]
    fn values_follow_a_space_or_equals_sign_and_the_last_one_wins() {
        for line in [
            "-ip 192.0.2.1 -port 3000 -net n -t sd",
            "--ip 192.0.2.1 --port 3000 --net n --t sd",
            "-ip=192.0.2.1 --port=3000 -net=n --t=sd",
            "-port 1 -port 3000 -t overlay -t sd -net m -net n -ip 192.0.2.1",
        ] {
            let args: Vec<&str> = line.split(' ').collect();
            let args = read(&args).unwrap();
            assert_eq!((args.ip.as_str(), args.port), ("192.0.2.1", 3000), "{line}");
            assert_eq!((args.network.as_str(), args.table), ("n", Table::Endpoints));
        }
        assert_eq!(read(&["-net", "-v"]).unwrap().network, "-v");
        assert_eq!(read(&["-net", "--"]).unwrap().network, "--");
        assert_eq!(read(&["-net=a=b"]).unwrap().network, "a=b");
        assert_eq!(read(&["-t", "", "-net", ""]).unwrap().table, Table::None);
    }

    #[test]
    fn booleans_are_bare_or_words_of_parse_bool() {
        for (arg, is_set) in [
            ("-v", true),
            ("--v", true),
            ("-v=1", true),
            ("-v=t", true),
            ("-v=T", true),
            ("-v=TRUE", true),
            ("-v=true", true),
            ("--v=True", true),
            ("-v=0", false),
            ("-v=f", false),
            ("-v=F", false),
            ("-v=false", false),
            ("-v=FALSE", false),
            ("-v=False", false),
        ] {
            assert_eq!(read(&[arg]).unwrap().verbose, is_set, "{arg}");
        }
        assert!(!read(&["-v", "-v=false"]).unwrap().verbose);
        let args = read(&["-a", "-r"]).unwrap();
        assert!(args.join && args.remediate);
    }

    #[test]
    fn parsing_stops_at_the_first_other_argument() {
        for end in ["--", "-", "other", "false", ""] {
            let args = read(&["-v", end, "-r", "-nonsense"]).unwrap();
            assert!(args.verbose && !args.remediate, "{end}");
        }
    }

    #[test]
    fn usage_error_contains_the_usage() {
        for (args, word) in [
            (&["-x"][..], "-x"),
            (&["---v"], "---v"),
            (&["-=1"], "-="),
            (&["-v=maybe"], "maybe"),
            (&["-v="], "-v"),
            (&["-port", "x"], "x"),
            (&["-port", "65536"], "65536"),
            (&["-port", "0"], "1..=65535"),
            (&["-port"], "-port"),
            (&["-net", "n", "-t", "nodes"], "nodes"),
            (&["-t", "sd"], "-net"),
            (&["-cacert", "a", "-cert", "a"], "--key"),
            (&["-cacert", "a", "-key", "a"], "--cert"),
            (&["-cert", "a", "-key", "b"], "--cacert"),
        ] {
            let error = read(args).unwrap_err();
            assert!(error.use_stderr(), "{args:?}");
            let text = error.render().to_string();
            let (message, _) = text.split_once("Usage: diagnosticClient").expect("a usage");
            assert!(message.contains(word), "{args:?}: {message}");
        }
    }

    #[test]
    fn help_lists_every_flag() {
        for arg in ["-h", "--h", "-help", "--help", "-h=1"] {
            let help = read(&["-v", arg, "-x"]).unwrap_err();
            assert!(!help.use_stderr());
            let help = help.render().to_string();
            let mut command = Args::command();
            command.build();
            for flag in command.get_arguments().filter(|it| !it.is_hide_set()) {
                assert!(help.contains(&format!(" {flag}")), "{flag}: {help}");
            }
        }
    }

    #[test]
    fn certificate_and_key_need_each_other() {
        let args = read(&["-cacert", "a", "-cert", "b", "-key=c"]).unwrap();
        let files = args.tls().unwrap();
        assert_eq!(files.roots, PathBuf::from("a"));
        assert_eq!(files.identity, Some(("b".into(), "c".into())));
        let args = read(&["-cacert=a", "-token-file", "t"]).unwrap();
        assert_eq!(args.tls().unwrap().identity, None);
        assert_eq!(args.token_file, Some("t".into()));
    }
}
