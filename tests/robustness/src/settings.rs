//! Defines the command-line options of the robustness test.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::check::Promise;
use crate::scale::MAX_SCALE;

/// Injects random faults, and checks that distlock's guarantees still hold.
#[derive(Debug, Parser)]
#[command(name = "robustness")]
pub(crate) struct Settings {
    /// How many minutes to inject faults for, in total across all topologies.
    #[arg(long, default_value_t = 1.0, value_parser = minutes)]
    minutes: f64,
    /// The seed for the fault plan. It is random by default.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// The topology to test: single, bare, sentinel, cluster, redlock, postgres, mysql, etcd,
    /// zookeeper, kubernetes or file. `all` divides the time among the topologies that this build
    /// supports.
    #[arg(long, default_value = "all", value_parser = choice)]
    topology: Choice,
    /// How many client processes there are, with up to twelve tasks each.
    #[arg(long, default_value_t = 5, value_parser = clients)]
    pub(crate) clients: usize,
    /// The initial factor by which to multiply the 800 ms lease and all other durations. Each
    /// topology has its own default. If the machine stalls, the run raises the factor
    /// automatically.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SCALE)))]
    pub(crate) time_scale: Option<u32>,
    /// Skips the faults that change a clock, so that the run doesn't need libfaketime.
    #[arg(long)]
    pub(crate) no_clock_faults: bool,
    /// A bug to plant between the library and its store. The run then fails unless the checks
    /// detect it.
    #[arg(long, value_enum)]
    pub(crate) plant: Option<Plant>,
    /// Saves the journal and the logs in this folder. By default, they are only saved after a
    /// failed run, in `target/robustness.failed`.
    #[arg(long)]
    pub(crate) keep: Option<PathBuf>,
}

/// Parses `--minutes`. More than a day is assumed to be a mistake.
fn minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse().map_err(|_| "not a number".to_owned())?;
    if (0.1..=1440.0).contains(&minutes) {
        Ok(minutes)
    } else {
        Err("from 0.1 to 1440".to_owned())
    }
}

/// Parses `--clients`. The maximum is low, because each client runs as a separate process.
fn clients(text: &str) -> Result<usize, String> {
    let clients = text.parse().map_err(|_| "not a number".to_owned())?;
    if (2..=50).contains(&clients) {
        Ok(clients)
    } else {
        Err("from 2 to 50".to_owned())
    }
}

#[derive(Clone, Copy, Debug)]
enum Choice {
    All,
    One(Topology),
}

fn choice(text: &str) -> Result<Choice, String> {
    if text == "all" {
        return Ok(Choice::All);
    }
    let topology = Topology::from_str(text, true)?;
    if !topology.is_built() {
        return Err(format!(
            "this build lacks that store; build with `--features {}`",
            topology.name()
        ));
    }
    Ok(Choice::One(topology))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Topology {
    Single,
    /// A single Redis server with `keys=bare`.
    Bare,
    Sentinel,
    Cluster,
    Redlock,
    Postgres,
    Mysql,
    Etcd,
    Zookeeper,
    Kubernetes,
    /// The file store, which needs no server.
    File,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Plant {
    /// A release frees the lock regardless of who holds it now.
    ReleaseWithoutCheck,
    /// A lease is 10% shorter on the server than its holder believes.
    ShortLease,
    /// A failed renewal is treated as if it had extended the lease.
    RenewalErrorIgnored,
    /// A call's result is saved regardless of who holds the lock now.
    SaveWithoutCheck,
    /// A compare-and-swap on an at-most-once mark reports success regardless of the key's current
    /// mark.
    MarkNotRead,
    /// A transfer reports success regardless of who holds the lock now.
    TransferWithoutCheck,
    /// Every other client uses a different prefix, so it doesn't see the other clients' locks and
    /// results.
    OtherPrefix,
}

impl Plant {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Plant::ReleaseWithoutCheck => "release-without-check",
            Plant::ShortLease => "short-lease",
            Plant::RenewalErrorIgnored => "renewal-error-ignored",
            Plant::SaveWithoutCheck => "save-without-check",
            Plant::MarkNotRead => "mark-not-read",
            Plant::TransferWithoutCheck => "transfer-without-check",
            Plant::OtherPrefix => "other-prefix",
        }
    }
}

impl Plant {
    /// Returns the guarantees that this planted bug breaks. The bug only counts as detected if the
    /// checks report a violation of one of them.
    pub(crate) fn breaks(self) -> &'static [Promise] {
        match self {
            Plant::ReleaseWithoutCheck | Plant::ShortLease | Plant::RenewalErrorIgnored => {
                &[Promise::Exclusion, Promise::Counters, Promise::Leases]
            }
            Plant::SaveWithoutCheck => &[Promise::Results],
            Plant::MarkNotRead => &[Promise::Effects],
            Plant::TransferWithoutCheck => &[Promise::Tickets],
            Plant::OtherPrefix => &[Promise::Jobs],
        }
    }
}

impl Topology {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Topology::Single => "single",
            Topology::Bare => "bare",
            Topology::Sentinel => "sentinel",
            Topology::Cluster => "cluster",
            Topology::Redlock => "redlock",
            Topology::Postgres => "postgres",
            Topology::Mysql => "mysql",
            Topology::Etcd => "etcd",
            Topology::Zookeeper => "zookeeper",
            Topology::Kubernetes => "kubernetes",
            Topology::File => "file",
        }
    }

    /// Returns the time scale that this topology needs, so that a two-core machine can keep up with
    /// its servers and clients.
    pub(crate) fn time_scale(self) -> u32 {
        match self {
            // At scale 1, the clients saturate the API server. Scale 2 leaves little headroom.
            Topology::Kubernetes => 3,
            _ => 1,
        }
    }

    /// Whether this build includes the store. Each store's Cargo feature is named after its
    /// topology.
    pub(crate) fn is_built(self) -> bool {
        let features = [
            (Topology::Postgres, cfg!(feature = "postgres")),
            (Topology::Mysql, cfg!(feature = "mysql")),
            (Topology::Etcd, cfg!(feature = "etcd")),
            (Topology::Zookeeper, cfg!(feature = "zookeeper")),
            (Topology::Kubernetes, cfg!(feature = "kubernetes")),
        ];
        !features.contains(&(self, false))
    }

    pub(crate) fn has_only_exclusive_locks(self) -> bool {
        matches!(
            self,
            Topology::Bare | Topology::Redlock | Topology::Kubernetes
        )
    }

    /// Whether the store can save results, which idempotent calls, at-most-once calls and
    /// scheduled jobs need.
    pub(crate) fn has_results(self) -> bool {
        self != Topology::Redlock
    }

    /// Whether the store can suspend and resume locks.
    pub(crate) fn has_tickets(self) -> bool {
        self != Topology::Redlock && !self.has_consensus()
    }

    /// Whether a quorum commits each write, in which case no fault is allowed to lose a lock.
    pub(crate) fn has_consensus(self) -> bool {
        matches!(
            self,
            Topology::Etcd | Topology::Zookeeper | Topology::Kubernetes
        )
    }
}

impl Settings {
    /// Returns the folder in which to save the run's journal, if it should be saved.
    pub(crate) fn keeps(&self, is_good: bool) -> Option<PathBuf> {
        let of_failed =
            || (!is_good && self.plant.is_none()).then(|| "target/robustness.failed".into());
        self.keep.clone().or_else(of_failed)
    }

    /// Returns the topologies to run, each with its duration.
    pub(crate) fn topologies(&self) -> Vec<(Topology, Duration)> {
        let topologies = match self.topology {
            Choice::One(topology) => vec![topology],
            // A single server is enough to detect a planted bug.
            Choice::All if self.plant.is_some() => vec![Topology::Single],
            Choice::All => Topology::value_variants()
                .iter()
                .copied()
                .filter(|topology| topology.is_built())
                .collect(),
        };
        let each = Duration::from_secs_f64(self.minutes * 60.0)
            / u32::try_from(topologies.len()).unwrap_or(1);
        topologies
            .into_iter()
            .map(|topology| (topology, each))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(arguments: &[&str]) -> Option<Settings> {
        Settings::try_parse_from(["robustness"].iter().chain(arguments)).ok()
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for wrong in ["-1", "0", "nan", "inf", "1e30", "1e9", "much"] {
            assert!(
                parsed(&[&format!("--minutes={wrong}")]).is_none(),
                "{wrong}"
            );
        }
        for wrong in ["-1", "0", "1", "1000000"] {
            assert!(
                parsed(&[&format!("--clients={wrong}")]).is_none(),
                "{wrong}"
            );
        }
        assert!(parsed(&["--minutes", "0.7", "--clients", "3"]).is_some());
    }

    #[test]
    fn a_topology_is_rejected_if_its_cargo_feature_is_disabled() {
        let refusal = choice("etcd").err();
        assert_eq!(
            refusal.is_some_and(|text| text.contains("--features etcd")),
            !cfg!(feature = "etcd")
        );
        assert!(choice("cluster").is_ok() && choice("file").is_ok());
    }

    #[test]
    fn logs_are_only_kept_for_a_failed_run() {
        let settings = parsed(&[]).expect("the defaults");
        assert_eq!(
            (settings.keeps(true), settings.keeps(false)),
            (None, Some("target/robustness.failed".into()))
        );
        let planted = parsed(&["--plant", "short-lease"]).expect("a fault");
        assert_eq!(planted.keeps(false), None);
    }
}
