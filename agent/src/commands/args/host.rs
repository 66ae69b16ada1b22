//! Commands that add hosts to a cluster.

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct UpArgs {
    /// Join the cluster of this token, which `networkdb up` and `networkdb token` print on its members; - reads standard input
    #[arg(long, value_name = "TOKEN")]
    pub(crate) join: Option<String>,
    /// Run the agent in this process, for example as the first one of a container
    #[arg(long)]
    pub(crate) foreground: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Hosts as for ssh
    #[arg(value_name = "USER@HOST", required = true)]
    pub(crate) hosts: Vec<String>,
}
