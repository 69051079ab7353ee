//! Starts and replaces the client processes, along with their proxies and fake clocks.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use harness::faketime::FakeClock;
use harness::process::Child;
use harness::proxy::Proxy;

use crate::client::ClientConfig;
use crate::scale;
use crate::settings::{Plant, Topology};
use crate::world::World;

/// The number of runtime threads for the first client, and for any client that replaces it. The
/// other clients are single-threaded.
const THREADS: u32 = 4;

pub(crate) struct Clients {
    pub(crate) all: Vec<Client>,
    folder: PathBuf,
    seed: u64,
    plant: Option<Plant>,
    /// How many clients have been started, including killed ones.
    count: AtomicU64,
}

pub(crate) struct Client {
    /// The client's number, which is never reused.
    pub(crate) number: u64,
    pub(crate) child: Child,
    pub(crate) links: Vec<Proxy>,
    pub(crate) clock: Option<FakeClock>,
}

impl Clients {
    pub(crate) async fn start(
        world: &World,
        many: usize,
        seed: u64,
        folder: PathBuf,
        plant: Option<Plant>,
    ) -> Clients {
        let mut clients = Clients {
            all: Vec::new(),
            folder,
            seed,
            plant,
            count: 0.into(),
        };
        for at in 0..many {
            let links = world.links().await;
            let clock = world.has_clock_faults.then(FakeClock::new);
            let (number, child) = clients.spawn(world, at, &links, clock.as_ref()).await;
            clients.all.push(Client {
                number,
                child,
                links,
                clock,
            });
        }
        for client in &clients.all {
            client.child.event("works").await;
        }
        clients
    }

    /// Kills a client, and starts another one in its place.
    pub(crate) async fn replace(&mut self, world: &World, at: usize) {
        self.all[at].child.kill();
        let (number, child) = self
            .spawn(world, at, &self.all[at].links, self.all[at].clock.as_ref())
            .await;
        (self.all[at].number, self.all[at].child) = (number, child);
    }

    async fn spawn(
        &self,
        world: &World,
        at: usize,
        links: &[Proxy],
        clock: Option<&FakeClock>,
    ) -> (u64, Child) {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        // Let some PostgreSQL clients bypass the proxy, because distlock only uses prepared
        // statements on direct connections.
        let is_direct = world.topology == Topology::Postgres && number % 5 == 4;
        let links: &[Proxy] = if is_direct { &[] } else { links };
        let config = ClientConfig {
            locks: world.login_url(links),
            store: world.store.url(),
            folder: self.folder.clone(),
            number,
            seed: self.seed.wrapping_add(number),
            acks: world.acks,
            scale: scale::get(),
            // Make one client multi-threaded, to test races between calls that share a connection,
            // a request batch or an in-process wait queue.
            threads: if at == 0 { THREADS } else { 1 },
            topology: world.topology,
            plant: self.plant,
        };
        let arguments = config.to_arguments();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let clock = clock.map(FakeClock::environment);
        let environment: Vec<_> = clock
            .iter()
            .flatten()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        (
            number,
            Child::spawn_with("client", &arguments, &environment).await,
        )
    }
}
