//! Starts the system under test for one protection mode: three instances of the service, their
//! shared database, a payment provider and a lock store.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use harness::program::Program;
use order_service::Failure;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex as AsyncMutex;

use crate::customers::IMPATIENCE;
use crate::modes::Mode;
use crate::store::{Store, StoreKind};

pub(crate) const INSTANCES: usize = 3;
/// The ttl of the service's locks. Many charges take longer than this, and pausing an instance for
/// just over a second is enough to make its lease expire.
pub(crate) const TTL: Duration = Duration::from_secs(1);

/// The running processes, and how to reach them.
pub(crate) struct World {
    pub(crate) store: AsyncMutex<Store>,
    pub(crate) instances: Vec<AsyncMutex<Instance>>,
    addresses: Mutex<Vec<String>>,
    provider: String,
    client: reqwest::Client,
    _provider: Program,
}

/// A charge, as the provider reports it.
#[derive(Debug, Deserialize)]
pub(crate) struct Charge {
    pub(crate) order: String,
}

impl World {
    pub(crate) async fn start(
        mode: Mode,
        store: StoreKind,
        folder: &Path,
    ) -> Result<World, Failure> {
        std::fs::create_dir_all(folder)?;
        let store = Store::start(store).await;
        let arguments = [
            "provider",
            "--delay",
            "400ms..1500ms",
            "--failure-rate",
            "0.1",
            "--lose-rate",
            "0.03",
        ];
        let (process, provider) =
            start_role(&arguments.map(str::to_owned), &folder.join("provider.log")).await?;
        let (mut instances, mut addresses) = (Vec::new(), Vec::new());
        for number in 0..INSTANCES {
            let mut instance = Instance::of(number, mode, folder, &store, &provider);
            addresses.push(instance.start().await?);
            instances.push(AsyncMutex::new(instance));
        }
        let (store, addresses) = (AsyncMutex::new(store), Mutex::new(addresses));
        // Don't reuse connections, because an idle one may point to an instance that was killed.
        let client = reqwest::Client::builder()
            .timeout(IMPATIENCE)
            .pool_max_idle_per_host(0)
            .no_proxy()
            .build()?;
        Ok(World {
            store,
            instances,
            addresses,
            provider,
            client,
            _provider: process,
        })
    }

    /// Returns an instance's address, or its last known address if it is down.
    pub(crate) fn address(&self, instance: usize) -> String {
        let addresses = self
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        addresses
            .get(instance % INSTANCES)
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn moved(&self, instance: usize, to: String) {
        let mut addresses = self
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(address) = addresses.get_mut(instance) {
            *address = to;
        }
    }

    pub(crate) fn client(&self) -> &reqwest::Client {
        &self.client
    }

    /// Returns all charges that the provider has made, in chronological order.
    pub(crate) async fn charges(&self) -> Result<Vec<Charge>, Failure> {
        self.get(format!("{}/charges", self.provider)).await
    }

    /// Returns the number of charges that the provider is still processing for each order.
    pub(crate) async fn under_way(&self) -> Result<BTreeMap<String, usize>, Failure> {
        self.get(format!("{}/under-way", self.provider)).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, url: String) -> Result<T, Failure> {
        Ok(self
            .client
            .get(url)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await?)
    }
}

/// One of the instances of the service.
pub(crate) struct Instance {
    arguments: Vec<String>,
    log: PathBuf,
    process: Option<Program>,
}

impl Instance {
    fn of(number: usize, mode: Mode, folder: &Path, store: &Store, provider: &str) -> Instance {
        let database = format!("sqlite:{}", folder.join("orders.db").display());
        let flags = [
            ("--listen", "127.0.0.1:0".to_owned()),
            ("--database", database),
            ("--locks", store.url()),
            ("--provider", provider.to_owned()),
            ("--protection", mode.name.to_owned()),
            ("--ttl", format!("{}ms", TTL.as_millis())),
            ("--wait", "1500ms".to_owned()),
            ("--provider-timeout", "2500ms".to_owned()),
            // `--settle-after` must exceed the longest process pause plus the longest charge,
            // because an instance may be paused between its last lease check and its request to the
            // provider.
            ("--settle-after", "6s".to_owned()),
            ("--owner", format!("instance-{number}")),
        ];
        let flags = flags
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value]);
        let arguments = std::iter::once("serve".to_owned()).chain(flags).collect();
        Instance {
            arguments,
            log: folder.join(format!("instance-{number}.log")),
            process: None,
        }
    }

    /// Starts the instance, and returns its address.
    pub(crate) async fn start(&mut self) -> Result<String, Failure> {
        let (process, address) = start_role(&self.arguments, &self.log).await?;
        self.process = Some(process);
        Ok(address)
    }

    pub(crate) fn process(&self) -> Result<&Program, Failure> {
        self.process
            .as_ref()
            .ok_or_else(|| "the instance is not running".into())
    }
}

/// Runs the current executable as the service or the provider. Returns the child process and the
/// address that it listens on.
async fn start_role(arguments: &[String], log: &Path) -> Result<(Program, String), Failure> {
    /// The startup timeout, which is much longer than a program needs even on a busy machine.
    const START: Duration = Duration::from_secs(20);

    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--role")
        .args(arguments)
        // Clear the environment, so that the user's variables can't affect the drill.
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("RUST_LOG", "info,distlock=debug")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(File::options().create(true).append(true).open(log)?);
    let program = Program::spawn(command).await;

    let line = tokio::time::timeout(START, program.first_line())
        .await
        .map_err(|_| format!("`{}` is not ready after {START:?}", arguments.join(" ")))?
        .ok_or("a process ended before it was ready")?;
    let address = line
        .strip_prefix("listening on ")
        .ok_or_else(|| format!("a process printed `{line}` instead of its address"))?;
    Ok((program, address.to_owned()))
}
